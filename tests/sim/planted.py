"""Bugs to plant: each one line of the production code, replaced by a wrong one, and who must find it.

A planted bug is loaded by an import hook in a fresh interpreter, and looked for in the simulator, from its
first seed on, until an invariant breaks (`PYTHONPATH=. python tests/sim/planted.py NAME`). Some lie where
chance is slow: they have a scenario (scenarios.py) that makes what they forget to guard against happen all
the time, and does no harm to the code as it is.
"""

import gc
import importlib.abc
import importlib.machinery
import json
import sys
from collections.abc import Sequence
from importlib.util import spec_from_loader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from msgspec import Struct

ROOT = Path(__file__).parents[2]
#: What a run can end with besides a broken invariant.
RESTLESS, CRASH = "no convergence", "crash of a machine"


class Planted(Struct, kw_only=True):
    """name, breaks: the rule of the protocol in words; module: its path. For the simulator, found_by: the
    invariants (or ends of a run) of which one must find it; said: options that are not left to the seed;
    first: where the search begins; seeds: how far it goes. more: what else the wrong line needs, an import
    say."""

    name: str
    breaks: str
    module: str
    old: str
    new: str
    more: tuple[str, str] = ("", "")
    found_by: set[str] = set()
    said: dict[str, Any] = {}
    scenario: str = ""
    first: int = 0
    seeds: int = 30


#: What a hunt does not leave to the seed, so that one bug is not found in many ways.
PLAIN = {
    "balancers": 1, "max_stale_s": 0.0, "places": "none", "hot": False, "apps": 0, "holders": 0, "callers": 0,
}  # fmt: skip

#: Clients that die in the middle of a put or removal, at a cluster where that takes long.
DYING = {"faults": ("abandon",), "fault_s": 0.4, "fsync_s": 0.5, "think_s": 0.1}

#: Balancers that share a log, and lose each other and it.
SEVERAL = {"balancers": 3, "faults": ("crash", "pause", "etcd", "etcd"), "fault_s": 0.7, "seconds": 16.0}

#: Servers that come back in another region.
MOVING = {"places": "regions", "places_change": True, "servers": 4, "faults": ("crash",), "fault_s": 0.4}
HOT = {"hot": True, "faults": (), "think_s": 0.1}
#: Holders of leases, while pages change often.
LEASED = {"holders": 2, "think_s": 0.1, "late_s": 0.0, "fsync_s": 0.02, "hwm": 1000, "large": 0.0}
#: Many callers of one client, whose messages are late.
SHARING = {"callers": 12, "think_s": 0.1, "late_s": 0.3, "hwm": 1000, "large": 0.0, "seconds": 8.0}
#: Buckets with history, and no fault but those that a bug names.
HISTORY = {"history": True, "rebuild": False, "faults": (), "think_s": 0.1, "late_s": 0.0, "large": 0.0}
WRONG_CLOCK = {**HISTORY, "faults": ("clock",), "fault_s": 1.0}

PLANTED = [
    Planted(
        name="acknowledge-before-fsync",
        breaks="what is told to be visible is durable",
        module="dws/balancer/requests/batches.py",
        old="state = OPEN if batch.state in (DECIDING, DOOMED) else batch.state",
        new="state = {DECIDING: VISIBLE, DOOMED: OPEN}.get(batch.state, batch.state)",
        found_by={"acknowledged"},
    ),
    Planted(
        name="told-never-while-it-is-written",
        breaks="a deadline that falls into the write waits for its result",
        module="dws/balancer/requests/batches.py",
        old="state = OPEN if batch.state in (DECIDING, DOOMED) else batch.state",
        new="state = {DECIDING: NEVER, DOOMED: OPEN}.get(batch.state, batch.state)",
        found_by={"told-failed", "decided-once"},
        said={"fsync_s": 0.5},
    ),
    Planted(
        name="stored-is-taken-for-visible",
        breaks="a put returns when its batch is decided, not when it is stored",
        module="dws/client/outcome.py",
        old='            case "visible":',
        new='            case "visible" | "open":',
        found_by={"acknowledged"},
    ),
    Planted(
        name="decide-with-one-copy",
        breaks="a batch is decided when as many servers have stored it as it asked for",
        module="dws/balancer/requests/batches.py",
        old="        if self._placement.has_enough(batch, holders, now):",
        new="        if holders or not batch.pages:",
        found_by={"copies"},
    ),
    Planted(
        name="conditions-only-at-reserve",
        breaks="conditions are checked when the batch is decided",
        module="dws/balancer/requests/batches.py",
        old="        failing = self._failing(batch.conditions, visible_only=False)",
        new="        failing: list[str] = []",
        found_by={"condition", "skipped"},
    ),
    Planted(
        name="conditions-overlook-what-is-being-written",
        breaks="conditions see the decisions already handed to the writer",
        module="dws/balancer/requests/batches.py",
        old="        failing = self._failing(batch.conditions, visible_only=False)",
        new="        failing = self._failing(batch.conditions, visible_only=True)",
        found_by={"condition", "skipped"},
        said={"fsync_s": 0.5, "think_s": 0.1},
    ),
    Planted(
        name="conflict-before-its-cause-is-durable",
        breaks="a conflict that rests on a handed decision is told only after its fsync",
        module="dws/balancer/requests/batches.py",
        old="            if unwritten:",
        new="            if not failing:",
        found_by={"conflict"},
        said={"fsync_s": 0.5, "think_s": 0.1},
    ),
    Planted(
        name="a-skip-is-no-condition",
        breaks="that a skipped page stays as it is is a condition of the batch",
        module="dws/balancer/requests/batches.py",
        old="            conditions[name] = self._catalog.pages[name].version",
        new="            assert name in self._catalog.pages",
        found_by={"skipped"},
    ),
    Planted(
        name="versions-begin-anew",
        breaks="a version is never used again, whatever happens to the balancer",
        module="dws/balancer/core/versions.py",
        old="to get a new range\")\n        return make_version(self._epoch, self._counter)",
        new="to get a new range\")\n        return make_version(1, self._counter)",
        found_by={"version-reused", "earlier-epoch"},
        said={"faults": ("crash",), "fault_s": 1.0},
    ),
    Planted(
        name="a-visible-batch-is-forgotten",
        breaks="the catalog remembers decided batch ids beyond a restart",
        module="dws/balancer/requests/batches.py",
        old="        remembered = self._outcome_of(batch_id)",
        new="        remembered = None",
        found_by={"told-failed", "decided-once"},
        said={"faults": ("crash", "break"), "fault_s": 0.4, "seconds": 16.0},
    ),
    Planted(
        name="a-removal-is-not-looked-up",
        breaks="a request that is sent twice is decided once",
        module="dws/balancer/requests/batches.py",
        old="        refusal: Outcome | Error | None = self._ended(request.batch)",
        new="        refusal: Outcome | Error | None = None",
        found_by={"decided-once", "told-failed", "version-reused"},
        scenario="again",
    ),
    Planted(
        name="never-is-not-remembered",
        breaks="an id once told never stays refused",
        module="dws/balancer/requests/batches.py",
        old="        self._remember(batch_id, outcome)\n        return outcome",
        new="        return outcome",
        found_by={"told-failed"},
        scenario="never",
    ),
    Planted(
        name="an-earlier-epoch-is-decided",
        breaks="a removal of an earlier epoch is refused",
        module="dws/balancer/requests/batches.py",
        old="        if refusal is None and request.epoch != self._head.epoch:",
        new="        if refusal is None and request.epoch > self._head.epoch:",
        found_by={"told-failed"},
        scenario="never",
        said={"faults": ("crash",), "fault_s": 0.4},
    ),
    Planted(
        name="half-a-batch-is-shown",
        breaks="a batch becomes visible whole",
        module="dws/balancer/metadata/catalog.py",
        old="        for record in decision.puts:",
        new="        for record in decision.puts[:1]:",
        found_by={"located", "batch-whole"},
    ),
    Planted(
        name="a-removed-page-stays",
        breaks="with its decision a removed page is gone",
        module="dws/balancer/metadata/catalog.py",
        old="if not self.hide(name, now, keep=name in kept)]",
        new="if name not in self.pages]",
        found_by={"revived"},
    ),
    Planted(
        name="a-manifest-revives-what-was-removed",
        breaks="a record that the catalog does not name is not shown again when it turns up",
        module="dws/balancer/members/anti_entropy.py",
        old="        self._catalog.hold_all(number, records, now)\n        if not session.cursor",
        new="        self._catalog.hold_all(number, records, now)\n"
        "        for record in records:\n"
        "            if record.name not in self._catalog.pages:\n"
        "                self._catalog.show(record, [number], now)\n"
        "        if not session.cursor",
        found_by={"conflict", "located", "revived"},
        first=2,
        said={"faults": ("crash",), "fault_s": 0.4},
    ),
    Planted(
        name="a-page-without-holders-is-not-found",
        breaks="not found is the catalog's word alone",
        module="dws/balancer/requests/lookup.py",
        old="            if packed is None:",
        new="            if packed is None or not groups[unpack_head(packed)[-1]].holders:",
        found_by={"linearizable"},
        said={"faults": ("crash",), "fault_s": 0.4, "delay_s": 0.01, "late_s": 0.3, "think_s": 0.1},
    ),
    Planted(
        name="what-is-late-is-asked-for-again",
        breaks="a holder that delivers is not asked again for what its line has not brought yet",
        module="patterns/line.py",
        old="        return max(self._heard_at, asked_at) + self.patience_s",
        new="        return asked_at",
        found_by={"asked-again"},
        said={"line_bytes_s": 20e3, "far_s": 0.0, "large": 0.3, "faults": ()},
    ),
    Planted(
        name="a-location-is-good-for-ever",
        breaks="a location is used again for no longer than a reader allows",
        module="dws/client/locations.py",
        old="if location is None or location.found is None or location.asked.at_s < since_s:",
        new="if location is None or location.found is None:",
        found_by={"stale"},
        said={"max_stale_s": 0.5, "think_s": 0.1},
        first=29,
    ),
    Planted(
        name="a-client-remembers-where-its-own-page-was",
        breaks="what a client writes it never reads as it was before",
        module="dws/client/operation.py",
        old="            self.locations.forget(names)",
        new="            self.locations.check()",
        found_by={"stale"},
        said={"max_stale_s": 4.0, "think_s": 0.1},
    ),
    Planted(
        name="an-abandoned-batch-comes-last",
        breaks="what nobody waits for any more never replaces what was decided since",
        module="dws/balancer/requests/batches.py",
        old="        if self._decisions.decided_since(batch.changes, batch.alive):",
        new="        if self._decisions.decided_since(batch.changes, batch.alive) and batch.removes:",
        found_by={"abandoned"},
        said=DYING,
    ),
    Planted(
        name="what-was-there-already-was-not-put",
        breaks="who put the bytes that a page had already has put them after what was abandoned before",
        module="dws/balancer/requests/batches.py",
        old="        batch.after, effects = self._decisions.submit(decision, done, batch.conditions)",
        new="        batch.after, effects = self._decisions.submit(decision, done)",
        found_by={"abandoned"},
        said=DYING,
        first=9,
    ),
    Planted(
        name="an-old-sign-of-life-counts",
        breaks="a client shows that it outlived the last decision on its pages, not an earlier one",
        module="dws/balancer/requests/batches.py",
        old="            answered = batch.asked if request.asked < 0 else min(request.asked, batch.asked)",
        new="            answered = batch.asked",
        found_by={"abandoned"},
        scenario="straggling",
    ),
    Planted(
        name="a-removal-comes-late",
        breaks="a removal that was long on its way is decided only if its client is still there",
        module="dws/balancer/requests/batches.py",
        old="        batch.alive = min(request.decision, self._decisions.handed)",
        new="        batch.alive = self._decisions.handed",
        found_by={"abandoned"},
        scenario="straggling",
    ),
    Planted(
        name="a-deadline-is-forgotten",
        breaks="a batch that is not decided by its deadline ends",
        module="dws/balancer/requests/batches.py",
        old="            if batch.state == OPEN and now >= batch.deadline:",
        new="            if batch.state == OPEN and now < 0:",
        found_by={RESTLESS, "deadline"},
        scenario="abandon",
    ),
    Planted(
        name="a-lost-job-is-not-issued-again",
        breaks="a job is issued again until its effect is reported",
        module="patterns/jobs.py",
        old="        self._requeue_overdue(now)",
        new="        assert now >= 0",
        found_by={RESTLESS},
        scenario="lossy",
    ),
    Planted(
        name="a-backup-copies-from-itself",
        breaks="the copies of a page are on different servers",
        module="dws/balancer/requests/placement.py",
        old="        taken = {*holders, *batch.ordered, *resting}",
        new="        taken = {*batch.ordered, *resting}",
        found_by={"twice"},
    ),
    Planted(
        name="an-open-batch-is-garbage",
        breaks="nothing of an open batch is dropped",
        module="dws/balancer/replication/garbage.py",
        old="return self._is_open(version) or self._catalog",
        new="return self._catalog",
        found_by={"drop-open"},
        said={"faults": ("pause", "slow"), "fault_s": 0.4, "fsync_s": 0.5},
    ),
    Planted(
        name="what-is-superseded-stays",
        breaks="a record that the catalog does not name is dropped",
        module="dws/balancer/replication/garbage.py",
        old="or self._catalog.key_of(name, version) is not None",
        new="or name in self._catalog.packed",
        found_by={RESTLESS},
    ),
    Planted(
        name="a-copy-under-drop-counts",
        breaks="from the moment its drop is ordered a copy counts no more",
        module="dws/balancer/replication/over_replicated.py",
        old="            self._catalog.disown(check.server, name, version, now)",
        new="            assert now >= 0",
        found_by={"machine", "presence"},
        scenario="surplus",
    ),
    Planted(
        name="a-new-life-is-taken-to-have-dropped-nothing",
        breaks="what was under drop when its server ended counts again when the manifest shows it, no sooner",
        module="dws/balancer/replication/over_replicated.py",
        old="                    self._catalog.release(number, name, version)",
        new="                    page = self._catalog.pages.get(name)\n"
        "                    if self._catalog.release(number, name, version) and page is not None:\n"
        "                        self._catalog.hold(number, page.record(name), 0.0)",
        found_by={"presence"},
        scenario="halfway",
    ),
    Planted(
        name="surplus-is-dropped-unverified",
        breaks="a surplus copy is dropped after those that stay were read again",
        module="dws/balancer/replication/over_replicated.py",
        old="        check.good[number] = set(answer.good)",
        new="        check.good[number] = set(range(len(check.records)))",
        found_by={"last-copy"},
        scenario="surplus",
    ),
    Planted(
        name="a-page-is-moved-before-its-new-copy-is-durable",
        breaks="pages are spread by copies too many: what was there goes when the new copy is on a disk",
        module="dws/balancer/replication/repair.py",
        old="        source = self._members.by_number[job.source].ref()",
        new="        source = self._members.by_number[job.source].ref()\n"
        "        if job.queue is self.uneven:\n"
        "            from dws.protocol.messages import Dropped\n"
        "            given = [Dropped(name, entry.version) for name, entry in job.pages.items()]\n"
        "            self._dispatcher.drop(job.source, ('moved', job.serial), given,"
        " self._decisions.durable)",
        found_by={"last-copy"},
        scenario="added",
    ),
    Planted(
        name="who-cannot-talk-is-placed-together",
        breaks="pages are placed on servers that can copy them from each other",
        module="dws/balancer/members/partitions.py",
        old="        return bool(self.blocked) and _pair(one, other) in self.blocked",
        new="        return bool(self.blocked) and one == other",
        found_by={"pair"},
        scenario="torn",
    ),
    Planted(
        name="a-stale-job-is-accepted",
        breaks="jobs pass in the order of their numbers, each once",
        module="patterns/jobs.py",
        old="        if number <= self._last_accepted:",
        new="        if number < 1:",
        found_by={"stale-job"},
        scenario="late",
    ),
    Planted(
        name="a-job-of-another-life-is-accepted",
        breaks="a job names the incarnation that it is for",
        module="patterns/jobs.py",
        old=" or epoch != self._epoch or incarnation != self._incarnation:",
        new=" or epoch != self._epoch:",
        found_by={"stale-job"},
        scenario="late",
        said={"faults": ("crash",), "fault_s": 0.4},
    ),
    Planted(
        name="a-job-of-another-epoch-is-accepted",
        breaks="a job names the epoch of its balancer",
        module="patterns/jobs.py",
        old=" or epoch != self._epoch or incarnation != self._incarnation:",
        new=" or incarnation != self._incarnation:",
        found_by={"stale-job"},
        scenario="late",
        said={"faults": ("crash",), "fault_s": 0.4},
    ),
    Planted(
        name="an-older-incarnation-is-welcome",
        breaks="a hello of an earlier incarnation is refused",
        module="dws/balancer/members/membership.py",
        old="        if known is not None and hello.incarnation < known.incarnation:",
        new="        if known is not None and hello.incarnation < 0:",
        found_by={"incarnation", CRASH},
        scenario="late",
        said={"faults": ("crash",), "fault_s": 0.4},
    ),
    Planted(
        name="an-old-change-is-applied",
        breaks="a change that has been applied is not applied again",
        module="patterns/snapshot.py",
        old="        if number <= self.applied:",
        new="        if number < 0:",
        found_by={"picture"},
        scenario="late",
    ),
    Planted(
        name="a-change-is-passed-over",
        breaks="behind a gap no change is applied",
        module="patterns/snapshot.py",
        old="        if number > self.applied + 1:",
        new="        if number > self.applied + 1000:",
        found_by={"picture"},
        scenario="late",
        said={"log_max": 1000},
    ),
    Planted(
        name="an-old-catalog-is-accepted",
        breaks="a balancer whose catalog is behind what a server was told refuses it",
        module="dws/balancer/members/membership.py",
        old="        if hello.decision > decision:",
        new="        if hello.decision < 0:",
        found_by={"wrong-catalog"},
        said={"faults": ("old-catalog",), "fault_s": 1.0, "seconds": 16.0},
    ),
    Planted(
        name="a-late-hello-is-followed",
        breaks="a balancer counts on a server from the hello that names its start",
        module="dws/balancer/balancer.py",
        old="        if not self.members.follows(hello):",
        new="        if hello.decision < 0:",
        found_by={"wrong-catalog"},
        scenario="bygone",
    ),
    Planted(
        name="an-old-catalog-decides",
        breaks="nothing is removed before a server that the catalog knows has joined",
        module="dws/balancer/members/membership.py",
        old="        if not self._vouching:",
        new="        if self._vouching is not None:",
        found_by={"wrong-catalog"},
        scenario="hasty",
    ),
    Planted(
        name="a-copy-is-not-checked",
        breaks="who copies a page checks its digest",
        module="dws/webserver/copying.py",
        old="            if blake3(page).digest() != record.digest:",
        new="            if blake3(page).digest() == b'':",
        found_by={"bytes"},
        said={"servers": 4, "faults": ("rot", "crash"), "fault_s": 0.4, "seconds": 16.0, "large": 0.0},
        first=5,
    ),
    Planted(
        name="a-reader-checks-no-digest",
        breaks="a reader checks what it gets against the digest that the balancer named",
        module="dws/client/download.py",
        old="                if blake3(body).digest() == page.digest:",
        new="                if len(body) == page.size:",
        found_by={"bytes", "linearizable"},
        said={"faults": ("rot",), "fault_s": 0.4, "seconds": 16.0},
    ),
    Planted(
        name="a-transfer-knows-no-credit",
        breaks="bytes on the way stay under a credit",
        module="patterns/transfer.py",
        old="        return self._next < self.size and end <= self.position + self._credit_bytes",
        new="        return self._next < self.size and end <= self.size",
        found_by={"credit", "machine"},
        scenario="large",
        first=10,
    ),
    Planted(
        name="an-answer-names-no-request",
        breaks="a reply carries the id of its request",
        module="patterns/request_reply.py",
        old="        return peer, _REPLY_PREFIX + request_id + self._realm + body",
        new="        return peer, _REPLY_PREFIX + bytes(8) + self._realm + body",
        found_by={"one-reply"},
    ),
    Planted(
        name="an-answer-is-given-twice",
        breaks="a request gets one reply",
        module="dws/balancer/requests/batches.py",
        old="        batch.waiters.append((token, request.seen, now + request.patience_s))",
        new="        batch.waiters += [(token, request.seen, now + request.patience_s)] * 2",
        found_by={CRASH},
    ),
    Planted(
        name="a-lease-fences-alone",
        breaks="an entry is put only if its writer leads, and nobody has put one since",
        module="dws/balancer/ha/log_writer.py",
        old="            (Has(LEADER, self._leader), Has(END, end_at(number - 1))),",
        new="            (),",
        found_by={CRASH, "earlier-epoch", "catalog"},
        said=SEVERAL,
    ),
    Planted(
        name="a-stale-leader-answers",
        breaks="a leader answers only while no other one can have taken over",
        module="dws/balancer/ha/election.py",
        old="            if now < self._serves_until:",
        new="            if now >= 0:",
        found_by={"located", "linearizable", "version-reused", "conflict"},
        said=SEVERAL,
        first=4,
    ),
    Planted(
        name="a-lease-begins-with-its-answer",
        breaks="a lease is counted from the question, which the others may have seen long before its answer",
        module="dws/balancer/ha/election.py",
        old="        self._serves_until = max(self._serves_until, tag.at + ANSWERS_S)",
        new="        self._serves_until = now + 2 * ANSWERS_S",
        found_by={"located", "linearizable", "version-reused", "conflict"},
        said=SEVERAL,
        first=30,
    ),
    Planted(
        name="a-word-has-only-a-share-of-its-time",
        breaks="etcd may take as long to answer a leader as the others wait for it",
        module="dws/balancer/ha/election.py",
        old="_LEASE_TIMEOUT_S: Final = ANSWERS_S",
        new="_LEASE_TIMEOUT_S: Final = ANSWERS_S / 7",
        found_by={RESTLESS},
        scenario="late-etcd",
    ),
    Planted(
        name="entries-are-given-up-before-they-come",
        breaks="a balancer that stands by has the time for the entries that it lacks",
        module="dws/balancer/ha/log_reader.py",
        old="_TIMEOUT_S: Final = 3.0",
        new="_TIMEOUT_S: Final = 0.2",
        found_by={RESTLESS},
        scenario="late-etcd",
    ),
    Planted(
        name="an-entry-is-skipped",
        breaks="a balancer that stands by takes in every decision",
        module="dws/balancer/ha/standby.py",
        old="for decision in event.decisions for",
        new="for decision in event.decisions[1:] for",
        found_by={"located", "catalog", "revived", "linearizable", CRASH, "machine"},
        said=SEVERAL,
    ),
    Planted(
        name="an-entry-is-taken-in-twice",
        breaks="each entry follows the one before it",
        module="dws/balancer/ha/election.py",
        old="        if self._reader.is_asking or self._is_applying:",
        new="        if self._reader.is_asking:",
        found_by={CRASH, RESTLESS},
        said=SEVERAL,
    ),
    Planted(
        name="it-leads-without-the-tail",
        breaks="whoever takes over has the whole log",
        module="dws/balancer/ha/election.py",
        old="            Has(END, end_at(number)),\n        )  # fmt: skip\n        then = (\n",
        new="        )  # fmt: skip\n        then = (\n",
        more=("        if not self._has_all or self._is_applying:", "        if self._identity is None:"),
        found_by={CRASH, "catalog", RESTLESS},
        said=SEVERAL,
        first=30,
    ),
    Planted(
        name="a-commit-without-an-answer-is-taken-for-refused",
        breaks="whether a decision took effect is read from the log",
        module="dws/balancer/ha/log_writer.py",
        old="            if not found or found[0].value != group.value:\n                return None",
        new="            self._group = None\n            return self.poll(now)",
        found_by={"machine", "catalog", RESTLESS, "deadline", "told-failed", "decided-once", CRASH},
        said=SEVERAL,
    ),
    Planted(
        name="a-late-entry-fills-a-trimmed-place",
        breaks="the last entry's number is the condition, not that a position is empty",
        module="dws/balancer/ha/log_writer.py",
        old="            (Has(LEADER, self._leader), Has(END, end_at(number - 1))),",
        new="            (Has(LEADER, self._leader), Unchanged(key, 0)),",
        more=("import Has, Put, ReadRange,", "import Has, Put, ReadRange, Unchanged,"),
        found_by={CRASH},
        said={**SEVERAL, "faults": ("break",), "fsync_s": 0.02, "think_s": 0.1},
        seeds=300,
    ),
    Planted(
        name="a-gap-behind-the-trimmed-log-is-overlooked",
        breaks="a balancer that the log was trimmed past takes a copy of the catalog",
        module="dws/balancer/ha/log_reader.py",
        old="        if number_of(item) != position.number + 1:",
        new="        if number_of(item) <= position.number:",
        found_by={CRASH},
        said=SEVERAL,
        first=9,
    ),
    Planted(
        name="an-old-picture-counts-at-once",
        breaks="what a balancer has heard while it stood by counts when the server's changes since are known",
        module="dws/balancer/members/anti_entropy.py",
        old="        if session.awaited is None:\n"
        "            return [self._ask(number, session, Sums(session.incarnation))], changes\n",
        new="        session.follower.compare(answer.number + 1, [])\n        return [], changes\n",
        found_by={"presence", "picture", RESTLESS, "lost"},
        said=SEVERAL,
    ),
    Planted(
        name="saved-map-is-trusted",
        breaks="a saved replica map counts only after the server's checksums have matched",
        module="dws/balancer/members/anti_entropy.py",
        old="            return [self._ask(number, session, Sums(session.incarnation))], changes",
        new="            session.awaited = SumsAre(answer.number, self._catalog.inventories[number].sums)",
        found_by={"picture", "presence"},
        said={"faults": ("crash",), "fault_s": 0.5},
    ),
    Planted(
        name="the-host-is-no-place",
        breaks="two servers of one host are known to be together",
        module="dws/protocol/places.py",
        old='    host = plain_host(host_name(endpoint.partition("://")[2]))',
        new='    host = endpoint.partition("://")[2]',
        found_by={"apart"},
        said={"places": "hosts", "servers": 4},
    ),
    Planted(
        name="rooms-do-not-count",
        breaks="copies lie apart at every level",
        module="dws/balancer/members/failure_domains.py",
        old="range(max(map(len, parts.values()), default=0))",
        new="range(1)",
        found_by={"apart"},
        said={"places": "rooms", "regions": 1, "places_change": False, "servers": 4},
    ),
    Planted(
        name="mending-never-happens",
        breaks="copies that lie too near are moved apart",
        module="dws/balancer/balancer.py",
        old="        self.separation.tick(now)\n",
        new="",
        found_by={RESTLESS},
        said=MOVING,
    ),
    Planted(
        name="nothing-is-too-near",
        breaks="the status tells of copies that lie too near",
        module="dws/balancer/replication/misplaced.py",
        old="len(holders) >= wanted and",
        new="len(holders) > wanted and",
        found_by={"apart"},
        said=MOVING,
    ),
    Planted(
        name="the-far-copy-is-dropped",
        breaks="of too many copies one goes that is nearest to the others",
        module="dws/balancer/members/failure_domains.py",
        old="        most = max(crowding.values())",
        new="        most = min(crowding.values())",
        found_by={RESTLESS},
        said=MOVING,
    ),
    Planted(
        name="hot-never-cools",
        breaks="a page that nobody visits is not hot for long",
        module="dws/balancer/replication/hot_pages.py",
        old=" and now < heat.until:",
        new=":",
        found_by={RESTLESS},
        said=HOT,
    ),
    Planted(
        name="one-copy-too-many-stays",
        breaks="a page that has cooled has as many copies as before",
        module="dws/balancer/replication/over_replicated.py",
        old="if count > 0 and",
        new="if count > 1 and",
        found_by={"surplus"},
        said=HOT,
    ),
    Planted(
        name="lease-that-nobody-waits-for",
        breaks="a decision is shown when holders have confirmed it",
        module="dws/balancer/requests/leases.py",
        old="if any(now < first.awaited[holder] for holder in silent):",
        new="if False:",
        found_by={"linearizable", "batch-whole", "history"},
        said=LEASED,
    ),
    Planted(
        name="lease-outlives-its-leader",
        breaks="a lease is over before another balancer leads",
        module="dws/balancer/ha/election.py",
        old="lease_s = min(lease_s, self._serves_until - now)",
        new="pass",
        found_by={"linearizable", "batch-whole", "history"},
        said=LEASED,
        scenario="deposed",
        first=7,
    ),
    Planted(
        name="lease-outlives-a-restart",
        breaks="a balancer that starts again waits for the leases of its last life",
        module="dws/balancer/request_router.py",
        old="self._old_leases_until = now + LEASE_MAX_S",
        new="self._old_leases_until = now",
        found_by={"linearizable", "batch-whole", "history"},
        said={**LEASED, "faults": ("crash",), "fault_s": 0.4},
        first=23,
    ),
    Planted(
        name="change-heard-after-the-answer",
        breaks="a holder confirms only what it has heard",
        module="dws/balancer/requests/leases.py",
        old="max(holder.confirmed, hold.heard.decision)",
        new="self._position().decision",
        found_by={"linearizable", "batch-whole", "history"},
        said=LEASED,
        first=8,
    ),
    Planted(
        name="overtaken-lookup-is-remembered",
        breaks="a holder remembers no page of which it was told that it changes",
        module="dws/client/lease.py",
        old="if shown.decision < self._changed.get(name, self._others_changed):",
        new="if False:",
        found_by={"linearizable", "batch-whole", "history"},
        said=LEASED,
    ),
    Planted(
        name="dead-apps-get-requests",
        breaks="the process of an app that is silent gets no requests",
        module="dws/balancer/request_router.py",
        old="self.apps.poll(now)",
        new="pass",
        found_by={RESTLESS},
        said={"apps": 3, "faults": ("crash",), "fault_s": 0.4},
    ),
    Planted(
        name="out-of-touch-and-answering",
        breaks="a leader that may have been replaced answers no client",
        module="dws/balancer/request_router.py",
        old="isinstance(message, Status | NodeStats) and ",
        new="",
        found_by={"located", "linearizable", "version-reused", "presence"},
        said=SEVERAL,
        first=8,
    ),
    Planted(
        name="joining-a-lookup-that-is-sent",
        breaks="a name joins only a lookup that is not sent yet",
        module="dws/client/batching/coalescer.py",
        old="        self._waiting.append(reader)",
        new="        for sent in self._sent:\n"
        "            if sent.is_looking and sent.callers and set(reader.names) <= set(sent._names):\n"
        "                reader.operation, sent.callers[reader] = sent, None\n"
        "                return\n"
        "        self._waiting.append(reader)",
        found_by={"linearizable", "batch-whole", "history"},
        said=SHARING,
    ),
    Planted(
        name="a-batch-is-wanted-while-anybody-waits",
        breaks="the pages of a caller who has left are not carried on by the others",
        module="dws/client/batching/shared_put.py",
        old="all(writer.waits for writer in writers)",
        new="any(writer.waits for writer in writers)",
        found_by={"abandoned", "told-failed", "history"},
        said=SHARING,
    ),
    Planted(
        name="a-late-caller-is-told-that-it-failed",
        breaks="a caller hears that its put failed only when the shared batch cannot be decided",
        module="dws/client/batching/shared_put.py",
        old="        if not self._may_be_decided:",
        new="        if len(self.callers) > 1 or not self._may_be_decided:",
        found_by={"told-failed"},
        said={**SHARING, "fsync_s": 0.5},
    ),
    Planted(
        name="a-kept-version-is-not-repaired",
        breaks="a kept version gets new replicas like a current one",
        module="dws/balancer/replication/under_replicated.py",
        old="            item.names = item.scan.next_slice()",
        new="            item.names = [it for it in item.scan.next_slice() if not is_kept(it)]",
        more=(
            "from dws.protocol.config",
            "from dws.balancer.metadata.entries import is_kept\nfrom dws.protocol.config",
        ),
        found_by={RESTLESS},
        said={**HISTORY, "faults": ("lose-disk",), "fault_s": 2.0, "calm_s": 30.0},
    ),
    Planted(
        name="a-kept-version-cannot-be-found",
        breaks="a lookup finds a kept version by its number",
        module="dws/balancer/requests/lookup.py",
        old="keys = self._keys(request) if request.versions else request.names",
        new="keys = request.names",
        found_by={"readable"},
        said=HISTORY,
    ),
    Planted(
        name="new-tags-reach-only-the-disk",
        breaks="a kept version has the same tags in memory as in the durable catalog",
        module="dws/balancer/metadata/catalog.py",
        old="            if change.retagged:",
        new="            if False:",
        found_by={"same-history"},
        said=HISTORY,
    ),
    Planted(
        name="a-deletion-ignores-the-lock",
        breaks="a locked version cannot be deleted",
        module="dws/balancer/history/editor.py",
        old="            self._check_unlocked(revision)\n            self._drop(",
        new="            self._drop(",
        found_by={"locked"},
        said=HISTORY,
    ),
    Planted(
        name="a-retention-can-be-shortened",
        breaks="a retention period that is in force can only be extended",
        module="dws/balancer/history/editor.py",
        old="wanted.mode == lock.mode and wanted.retain_until >= lock.retain_until",
        new="wanted.mode == lock.mode",
        found_by={"locked"},
        said=HISTORY,
    ),
    Planted(
        name="a-version-is-purged-early",
        breaks="a version is kept for its bucket's whole history period",
        module="dws/balancer/history/purging.py",
        old="earliest - keep_s if keep_s else inf",
        new="earliest - keep_s + 0.5 if keep_s else inf",
        found_by={"kept"},
        said=HISTORY,
    ),
    Planted(
        name="a-version-is-never-purged",
        breaks="a version disappears when its history period has ended",
        module="dws/balancer/history/purging.py",
        old="earliest - keep_s if keep_s else inf",
        new="-inf",
        found_by={RESTLESS},
        said={**HISTORY, "calm_s": 30.0},
    ),
    Planted(
        name="a-jumped-clock-is-trusted",
        breaks="periods and locks end by the earlier reading of a clock that has jumped",
        module="dws/balancer/core/clock.py",
        old="        return earliest if self.is_checked",
        new="        return self.wall(now) if self.is_checked",
        found_by={"kept", "locked"},
        said=WRONG_CLOCK,
    ),
    Planted(
        name="a-new-leader-trusts-its-clock",
        breaks="a balancer compares its first reading of the clock with the times in its catalog",
        module="dws/balancer/balancer.py",
        old="Clock(head.time, self.catalog.last_known_time(),",
        new="Clock(None, 0.0,",
        found_by={"kept", "locked", RESTLESS},
        said={**WRONG_CLOCK, "fault_s": 0.4},
        first=7,
    ),
    Planted(
        name="a-standby-misses-changes-of-locks",
        breaks="a standby applies every change of history",
        module="dws/balancer/ha/standby.py",
        old="        self.catalog.apply(decision, holders, now)",
        new="        if any(it.kept or it.purged or it.restored_at for it in decision.history)"
        " or decision.puts or decision.removes:\n            self.catalog.apply(decision, holders, now)",
        found_by={"same-history"},
        said={**HISTORY, "balancers": 3},
    ),
]  # fmt: skip


# -- planting ------------------------------------------------------------------------------


def broken(planted: Planted) -> str:
    """The module's source with the bug in it; ValueError if its line is not there, once."""
    source = (ROOT / planted.module).read_text("utf-8")
    if source.count(planted.old) != 1:
        found = source.count(planted.old)
        raise ValueError(f"{planted.name}: {planted.module} has {found} times, not once: {planted.old}")
    return source.replace(planted.old, planted.new).replace(*planted.more, 1)


class _Loader(importlib.machinery.SourceFileLoader):
    """Compiles a source in place of the file's own, and heeds no cached code."""

    def __init__(self, name: str, path: str, source: str) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._source, self.path, "exec")


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, planted: Planted) -> None:
        self._name = planted.module.removesuffix(".py").replace("/", ".")
        self._loader = _Loader(self._name, str(ROOT / planted.module), broken(planted))

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        return spec_from_loader(fullname, self._loader) if fullname == self._name else None


def plant(planted: Planted) -> None:
    name = planted.module.removesuffix(".py").replace("/", ".")
    assert name not in sys.modules, f"{name} is loaded already"
    sys.meta_path.insert(0, _Finder(planted))


def hunt(planted: Planted) -> dict[str, Any]:
    """Look for it, from its first seed on: what ended the first run that did not end well, played twice."""
    from scenarios import SCENARIOS

    from dws.sim.environment.options import drawn
    from dws.sim.fuzz import OK, run
    from dws.sim.oracle import Oracle

    scenario = SCENARIOS[planted.scenario]
    for seed in range(planted.first, planted.first + planted.seeds):
        options = drawn(seed, **{**PLAIN, **scenario.said, **planted.said})
        verdicts = []
        for _ in range(2):
            verdicts.append(run(seed, options, Oracle(), prepare=scenario.prepare))
            if verdicts[0].kind == OK:
                break
        else:
            one, again = verdicts
            same = (one.event, one.digest, one.text) == (again.event, again.digest, again.text)
            return {
                "seed": seed, "tried": seed - planted.first + 1, "found": one.rule or one.kind,
                "text": one.text, "event": one.event, "replays": same,
            }  # fmt: skip
    return {"found": "", "tried": planted.seeds, "text": "", "seed": -1, "event": 0, "replays": True}


def main(name: str) -> None:
    planted = next(each for each in PLANTED if each.name == name)
    plant(planted)
    gc.set_threshold(20_000)  # as in `dws sim fuzz`
    print(json.dumps(hunt(planted)))


if __name__ == "__main__":
    main(sys.argv[1])
