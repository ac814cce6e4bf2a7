"""A seeded drill that damages one file of one host in each round, and runs no command to repair it.

    python -P tests/cluster/damage/run.py DIRECTORY --hosts 2 --seed 7 --rounds 20

A round fails if wrong bytes, a removed file or something protected is served, if a healthy copy is deleted,
or if a file is lost although an intact copy was left. A failed round leaves its cluster's logs and data in
DIRECTORY, and prints the options that repeat its draw. The bytes of a host's files differ from run to run, so
the same draw may hit another record.
"""

import argparse
import shlex
import shutil
import tempfile
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

from tests.cluster.damage.checks import Checks
from tests.cluster.damage.contents import Contents
from tests.cluster.damage.copies import copies_hit
from tests.cluster.damage.faults import FAULTS, blocks_in_use, draw_file, inject, kind_of
from tests.cluster.troubles.visitors import Findings, Visitors
from tests.support.launcher.hosts import HostCluster
from tests.support.waiting import WITHIN_S, until

STATES = ("running", "stopped", "killed")
#: A slow restart must not move copies to other hosts, which would look like the deletion of healthy ones.
_SETTINGS = {"garbage_s": 1, "scrub_every_s": 1, "repair_after_s": 600}
#: The time for a scrub, and for the garbage collection that could follow from the damage.
_SCRUB_AND_GARBAGE_S = 2.5
#: Each round adds files, so a cluster is replaced before its checks become slow.
_ROUNDS_PER_CLUSTER = 25
_DRAW_S = 20.0


class Stage(HostCluster):
    """A cluster with the drill's data. Its clients depend on no file of a host."""

    def begin(self) -> None:
        super().begin()
        if len(self.hosts) == 3:
            self.hosts[0].wait_until_highly_available()
        self.admin.close()
        del self.admin
        self.keys = Path(shutil.copy(self.keys, self.directory))
        self.endpoint = f"file://{shutil.copy(self.hosts[0].directory.balancers_file, self.directory)}"
        self.contents = Contents(self, Random(0))
        self.contents.fill()


def first_copy_of(file: Path) -> Path | None:
    """Return the file of which this one is the second copy. Only its loss shows that the copy works again."""
    if file.parent.name == "archive":
        return file.parent.with_name("catalog.mdb")
    return file.with_suffix("") if file.suffix == ".copy" else None


class Round:
    """One fault, from the writes before it until the cluster is whole again."""

    def __init__(self, stage: Stage, number: int, options: argparse.Namespace) -> None:
        self._stage, self._options, self._number = stage, options, number
        self._host = stage.hosts[self._rng("host").choice(options.host or range(1, options.hosts + 1)) - 1]
        self._state = self._rng("state").choice(options.state)
        self._fault = self._rng("fault").choice(options.fault)
        self._kind, self._step = options.file, "before the fault"
        self._description = "no such file"
        self._first_copy: Path | None = None
        self.checks = Checks(stage, stage.contents, options.patience)

    def run(self) -> bool:
        """Play the round, print its result, and return True if it passed."""
        began_at, problem = time.monotonic(), ""
        try:
            self._play()
        except Exception as error:  # the other rounds must still run
            problem = f"{self._step}: {type(error).__name__}: {error}"
            (self._stage.directory / "failure.txt").write_text(traceback.format_exc())
        print(
            f"round {self._number} {'FAILED' if problem else 'held'} in {time.monotonic() - began_at:.0f} s: "
            f"{self._state} {self._host.directory.path.name}, {self._fault} {self._description}",
            flush=True,
        )
        if problem:
            print(f"  {problem}\n  kept: {self._stage.directory}\n  repeat: {self._replay()}", flush=True)
        return not problem

    def _play(self) -> None:
        contents, findings = self._stage.contents, Findings()
        contents.change(self._rng("changes"))
        if self._state != "running":
            self._switch_off(self._state)
        until(self._damage, f"a file that matches {self._options.file} and can have this fault", _DRAW_S)
        protected = [list(contents.behind_passwords)[-1], contents.private[-1]]
        visitors = Visitors("the damaged host", self._host.url, [], protected, findings)
        try:
            self._recover()
        finally:
            visitors.stop_and_wait()
            assert not findings.problems, findings.problems[0]
        if self.checks.stray:
            self.checks.stray.unlink()

    def _damage(self) -> bool:
        """Inject the fault. Return False if there is no file, or the running host has just deleted it."""
        directory, checks = self._host.directory.path, self.checks
        before = checks.find_copies()
        if not (file := draw_file(directory, self._options.file, self._fault, self._rng("file"))):
            return False
        try:
            original = file.read_bytes()
            damage = inject(file, self._fault, self._rng("place"))
        except FileNotFoundError:
            return False
        (self._stage.directory / "file-before-the-fault").write_bytes(original)
        self._kind = kind_of(file, directory)
        self._first_copy = None if damage.stray else first_copy_of(file)
        hit = copies_hit(before, self._stage.contents.parts, file, original, damage)
        checks.healthy, checks.stray = before - hit, damage.stray
        checks.destroyed = {it.version for it in hit if self._options.hosts == 1}
        self._description = (
            f"{file.relative_to(directory)} at {time.strftime('%T')} ({damage.description}; {len(hit)} hit)"
        )
        return True

    def _recover(self) -> None:
        host, first, checks = self._host, self._stage.hosts[0], self.checks
        self._step = "after the fault"
        damaged = self._first_copy and self._read_kind()
        if self._state != "running":
            host.start(wait=False)
        # Either readers or the scrubber meet the damage first.
        self._rng("finder").choice((checks.wait_until_all_hold, checks.wait_until_repaired))()
        if self._first_copy:
            until(lambda: self._read_kind() != damaged, "the second copy is renewed", self._options.patience)
        time.sleep(_SCRUB_AND_GARBAGE_S)
        self._step = "after a scrub and a write"
        self._stage.contents.add_file()
        checks.wait_until_all_hold()
        if self._kind.startswith(host.directory.catalog_copy.name) and self._options.hosts == 2:
            self._step = "without the balancer"
            first.stop()
            checks.wait_for_last_known_state(host)
            first.start(wait=False)
            checks.wait_until_all_hold()
        if self._state == "running" or self._first_copy:
            state = self._rng("restart").choice(STATES[1:])
            self._step = f"after the host was {state} and restarted"
            self._switch_off(state)
            if self._first_copy:
                self._step += f" without {self._first_copy.name}"
                self._first_copy.unlink()
            host.start(wait=False)
            checks.wait_until_all_hold()

    def _read_kind(self) -> list[list[tuple[int, bytes]]]:
        return [list(blocks_in_use(it)) for it in sorted(self._host.directory.path.glob(self._kind))]

    def _switch_off(self, state: str) -> None:
        if state == "killed":
            self._host.kill()
        else:
            self._host.stop()

    def _rng(self, purpose: str) -> Random:
        """Return a generator for one draw, which neither earlier rounds nor the other draws affect."""
        return Random(f"{self._options.seed} {self._options.hosts} {self._number} {purpose}")

    def _replay(self) -> str:
        return (
            f"--hosts {self._options.hosts} --seed {self._options.seed} --first {self._number} "
            f"--host {self._stage.hosts.index(self._host) + 1} --state {self._state} --fault {self._fault} "
            f"--file {shlex.quote(self._kind)}"
        )


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--hosts", type=int, choices=(1, 2, 3), required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--first", type=int, default=1, help="the number of the first round")
    parser.add_argument("--host", type=int, nargs="+", help="damage only these hosts, counted from 1")
    parser.add_argument("--state", nargs="+", choices=STATES, default=STATES)
    parser.add_argument("--fault", nargs="+", choices=FAULTS, default=["flip", *FAULTS])
    parser.add_argument("--file", default="*", help="damage only files that match, such as 'balancer/*'")
    parser.add_argument("--patience", type=float, default=2 * WITHIN_S, help="seconds that a repair may take")
    return parser.parse_args(arguments)


@contextmanager
def new_stage(directory: Path, hosts: int) -> Iterator[Stage]:
    directory.mkdir(parents=True, exist_ok=True)
    own = Path(tempfile.mkdtemp(prefix="", dir=directory.resolve()))
    with closing(Stage(own, hosts=hosts, **_SETTINGS)) as stage:
        stage.begin()
        yield stage


def play(directory: Path, hosts: int, rounds: Iterable[tuple[int, argparse.Namespace]]) -> int:
    """Play rounds, each given by its number and options, and return how many failed."""
    waiting, failures = list(rounds), 0
    while waiting:
        with new_stage(directory, hosts) as stage:
            for _ in waiting[:_ROUNDS_PER_CLUSTER]:
                played = Round(stage, *waiting.pop(0))
                has_passed = played.run()
                if not has_passed or played.checks.destroyed:
                    break  # the next fault must meet a whole cluster
        if has_passed:
            shutil.rmtree(stage.directory)
        failures += not has_passed
    return failures


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    failures = play(options.directory, options.hosts, enumerate([options] * options.rounds, options.first))
    print(f"{options.rounds - failures} of {options.rounds} rounds held")
    return 1 if failures else 0
