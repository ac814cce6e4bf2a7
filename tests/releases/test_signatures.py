"""Today's code accepts the calls that the releases accepted."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec import defstruct

import dws
from tests.releases import signatures
from tests.releases.history import BEFORE_0_7, PREVIOUS, RELEASES, ROOT, extract
from tests.releases.signatures import Parameters, differences, owner_of, parameters_of, signature_of

EXCEPTIONS = Path(__file__).with_name("changed_signatures.txt")


def broken(released: dict[str, Parameters]) -> dict[str, list[str]]:
    """Return the released names that no longer accept all their calls, with the reasons."""
    found = {}
    for name, old in released.items():
        try:
            found[name] = differences(old, signature_of(name))
        except (ImportError, AttributeError):
            found[name] = ["is gone"]
    return {name: reasons for name, reasons in found.items() if reasons}


def is_among(name: str, objects: list[object]) -> bool:
    try:
        return owner_of(name) in objects
    except AttributeError:
        return False


def broken_since(commit: str, directory: Path) -> dict[str, list[str]]:
    """Return the changes since a release that need an entry in the list of exceptions.

    Every change to the public API counts. So does every change to an internal name of 0.6.0, and a newly
    required argument of an older internal name. The internal names of later releases are not promised.
    """
    extract(commit, directory)
    output = subprocess.check_output([sys.executable, "-BP", signatures.__file__], cwd=directory)
    listed, defined = map(json.loads, output.splitlines())
    assert any(it.endswith(":Client.put") for it in defined)
    found = broken(listed)
    if commit in BEFORE_0_7:
        public = [owner_of(it) for it in signatures.listed_names(ROOT)]
        for name, reasons in broken(defined).items():
            only_requires_more = all(it.startswith("requires") for it in reasons)
            if commit == BEFORE_0_7[-1] or only_requires_more or is_among(name, public):
                found[name] = reasons
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    "commit", [PREVIOUS, *(pytest.param(it, marks=pytest.mark.release) for it in RELEASES[:-1])]
)
def test_released_signatures_are_kept(commit, tmp_path):
    rows = (it.split() for it in EXCEPTIONS.read_text("utf-8").splitlines() if it and it[0] != "#")
    excepted = {name for name, *commits in rows if commit in commits}
    found = broken_since(commit, tmp_path)
    unexpected = [f"{it}: {', '.join(found[it])}" for it in found if it.partition(":")[2] not in excepted]
    assert not unexpected, "\n".join(["keep the released call, or adapt it in dws/moved.py:", *unexpected])
    stale = excepted - {it.partition(":")[2] for it in found}
    assert not stale, f"remove {commit} from these names in {EXCEPTIONS.name}"


@pytest.mark.parametrize(
    ("old", "new", "reasons"),
    [
        (lambda a, b: 0, lambda a, b=0, c=0, *, d=0: 0, []),
        (lambda a, /, *, b: 0, lambda renamed, b: 0, []),
        (lambda a, *, b: 0, lambda *values, **options: 0, []),
        (lambda a, b=0: 0, lambda a: 0, ["lost b"]),
        (lambda a: 0, lambda a, /: 0, ["lost a"]),
        (lambda **options: 0, lambda: 0, ["lost *options"]),
        (lambda a=0: 0, lambda a, *, b: 0, ["requires a", "requires b"]),
        (lambda a, b=0: 0, lambda a, inserted=0, b=0: 0, ["moved b"]),
        (lambda a: 0, lambda *, a: 0, ["moved a"]),
        (defstruct("Old", ["a"]), defstruct("New", ["a", "b", ("c", int, 0)]), ["requires b"]),
        (defstruct("Old", ["a"]), defstruct("New", ["a"], kw_only=True), ["moved a"]),
    ],
)
def test_comparison_reports_exactly_the_changes_that_break_a_call(old, new, reasons):
    assert differences(parameters_of(old), parameters_of(new)) == reasons


def test_comparison_finds_changed_members_under_a_moved_path(monkeypatch):
    names = ["dws:Client.put", "dws:Client.get", *signatures.with_members("dws.messages:Record")]
    released = {it: signature_of(it) for it in [*names, "dws:Client.close"]}
    monkeypatch.setattr(dws.Client, "close", lambda self, how: None)
    monkeypatch.setattr(dws.Client, "get", property())
    assert broken(released | {"dws.messages:Record.color": None}) == {
        "dws:Client.close": ["requires how"],
        "dws:Client.get": ["changed between attribute and method"],
        "dws.messages:Record.color": ["is gone"],
    }
