"""Paths under which programs import and run this keep working, wherever the code lies today."""

import ast
import json
import os
import re
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name

import pytest

import dws
from dws.moved import _RENAMED, MOVED

ROOT = Path(__file__).resolve().parents[1]

#: module → names that README, docs and examples have shown, or that are all there is to it.
SHOWN = {
    "dws": "connect Client DwsError NotFound Conflict OutcomeUnknown Unreachable",
    "dws.balancer": "Balancer",
    "dws.cli": "main",
    "dws.config": "Config",
    "dws.errors": "DwsError NotFound Conflict OutcomeUnknown",
    "dws.messages": "Locate Located Fetch Fetched Reserve Commit",
    "dws.names": "format_version parse_version make_version name_fault",
    "dws.nodes.observed": "ObservedCalls",
    "dws.nodes.store_walk": "main walk",
    "dws.sim.fuzz": "run",
    "dws.sim.options": "Options",
    "dws.webserver": "WebServer",
    "loadgen.plan": "Plan",
    "loadgen.router_scenario": "RouterScenario NUMBER_BYTES",
    "loadgen.runner": "run_scenario",
    "loadgen.scenarios": "Done",
    "loadgen.text": "to_text",
    "patterns.easy": "Service Client JobQueue Worker Producer Publisher Subscriber LockServer Lock",
    "patterns.errors": "PatternError RemoteError LocalError",
    "patterns.fair": "FairQueue",
    "patterns.heartbeat": "Beater Watcher",
    "patterns.jobs": "Dispatcher Gate",
    "patterns.mutex.group": "ALGORITHMS COORDINATOR Timing coordinator_of member_of",
    "patterns.mutex.interface": "HELD",
    "patterns.mutex.resource": "Resource",
    "patterns.rendezvous": "Rendezvous",
    "patterns.request_reply": "Requester Replier",
    "patterns.sim.connections": "Way",
    "patterns.sim.network": "Network",
    "patterns.snapshot": "Feed",
    "patterns.transfer": "Transfer",
    "patterns.zeromq.calls": "Calls",
    "patterns.zeromq.mutex": "MutexNode",
    "patterns.zeromq.reactor": "Reactor",
    "patterns.zeromq.service": "Service",
    "patterns.zeromq.sockets": "make_socket",
}


@pytest.mark.parametrize("path", SHOWN)
def test_documented_import_path_still_exports_its_names(path: str) -> None:
    module = import_module(path)
    assert [name for name in SHOWN[path].split() if not hasattr(module, name)] == []


def is_there(name: str) -> bool:
    try:
        resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def lines_of(file: str) -> list[str]:
    lines = (ROOT / "tests" / "support" / file).read_text("utf-8").splitlines()
    return [line for line in lines if not line.startswith("#")]


def released_modules() -> dict[str, list[str]]:
    return {path: names for path, *names in map(str.split, lines_of("released_modules.txt"))}


def test_released_names_resolve_unless_marked_as_removed() -> None:
    names = lines_of("released_names.txt")
    missing = [name for name in names if not is_there(name.removeprefix("-"))]
    assert missing == [name for name in names if name.startswith("-")]


def test_every_module_of_every_release_can_be_imported() -> None:
    # Importing a __main__ module would run its program. The colon rules out an attribute of the same name.
    missing = [
        name
        for name in released_modules()
        if not (find_spec(name) if name.endswith(".__main__") else is_there(f"{name}:"))
    ]
    assert missing == [], "add these paths to dws/moved.py"


def test_released_functions_and_classes_import_from_their_modules() -> None:
    modules = released_modules().items()
    missing = [f"{path}:{it}" for path, names in modules for it in names if not is_there(f"{path}:{it}")]
    assert missing == [], "add these names to MOVED_NAMES in dws/moved.py"


def test_restored_functions_accept_their_old_arguments() -> None:
    from dws.cli.setup.options import webserver_name
    from dws.cli.trees import reject_tenancy_names
    from dws.http.content.conditional import plain_headers
    from dws.tenancy.config import is_public

    buckets = {"/": dws.Bucket("/", public=False), "open": dws.Bucket("open", public=True)}
    assert [is_public(buckets, folder=it) for it in ("/", "open", "other")] == [False, True, False]
    assert webserver_name(flag="web-1") == "web-1"
    assert plain_headers(("a", "b"))[-1] == ("a", "b")
    with pytest.raises(dws.BadName, match="/_dws/config"):
        reject_tenancy_names(["/a", "/_dws/config"])
    assert not is_there("dws.tenancy.config:nothing")


@pytest.mark.parametrize(
    "program",
    [
        "from loadgen.thresholds import Threshold",
        "import dws.messages; assert dws.messages.Record is dws.Record",
        "import dws; dws.errors.NotFound, dws.limits.MIB, dws.config.Config",
        "from dws import names; from dws.config import *; names.parse_version, Config",
        "import dws.sim.fuzz; dws.sim.options.Options",
        "from dws.http.sites import rules; import dws.http.content.urls",
        "import dws.http.static.pipeline, dws.s3.process; dws.httpd.server.PlainPort, dws.s3.process.serve",
        "from dws.http import gateway; gateway.serve",
        "from dws.s3.operations import OPERATIONS, Operations",
        "from dws.cli.backup_locks import history_text, locked_buckets; from dws.cli.restore import restore",
        # This is how a release pickled ObjectLock().
        r"import pickle; assert not pickle.loads(b'cdws.messages\nObjectLock\n(tR.').legal_hold",
        "import sys, dws; dir(dws), dws.NotFound; assert not {'zmq', 'msgspec'} & {*sys.modules}",
        "import sys; sys.modules.update(cryptography=None, fsspec=None); from dws import *; Bucket, NotFound",
    ],
)
def test_import_works_at_the_start_of_a_program(program: str) -> None:
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_exports_are_the_same_at_run_time_for_type_checkers_and_in_the_docs() -> None:
    typed = {
        alias.name: resolve_name(f"{node.module}:{alias.name}")
        for node in ast.walk(ast.parse(Path(dws.__file__).read_text("utf-8")))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if alias.asname
    }
    assert typed == {name: getattr(dws, name) for name in dws.__all__ if not hasattr(dws.errors, name)}
    documented = re.findall(r"`dws\.(\w+)`", (ROOT / "docs/reference/public-api.md").read_text("utf-8"))
    assert set(typed) <= set(documented)
    assert set(dws.__all__) <= set(dir(dws))


def test_modules_that_kept_their_names_are_not_listed_as_renamed() -> None:
    whole = {old: new for old, new in _RENAMED.items() if " " not in new}
    kept = [old for old, new in whole.items() if old.split(".")[-1] == new.split(".")[-1]]
    assert kept == [], "list these modules in _REGROUPED"


def test_a_moved_name_is_the_same_object() -> None:
    assert resolve_name("dws.trace:Trace") is resolve_name("dws.diagnostics.trace:Trace")
    with pytest.raises(ModuleNotFoundError):
        import_module("dws.nowhere")


def test_old_module_paths_import_and_hide_no_module() -> None:
    for module in map(import_module, MOVED):
        assert not hasattr(module, "__file__"), f"a real module has taken the path {module.__name__}"
        assert hasattr(module, "__path__") or [it for it in vars(module) if not it.startswith("_")], module


def test_a_moved_program_runs_under_its_old_path(tmp_path: Path) -> None:
    (tmp_path / "store.mdb").write_bytes(b"not a store")
    lifeline, held = os.pipe()
    with open(lifeline), open(held, "w"):
        old, new = (
            subprocess.check_output(
                [sys.executable, "-m", module, tmp_path, "1", str(lifeline)], cwd=ROOT, pass_fds=[lifeline]
            )
            for module in ("dws.nodes.store_walk", "dws.stores.consistency_check")
        )
    assert json.loads(old) == json.loads(new)


@pytest.mark.parametrize("module", ["dws", "loadgen", "loadgen.echo"])
def test_documented_program_still_runs_as_a_module(module: str) -> None:
    command = [sys.executable, "-m", module, "--help"]
    assert subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0
