"""The load generator against a real cluster: processes, signals, exit codes, and the demo in small."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import psutil
import pytest

import dws
from dws.protocol.limits import MIB
from loadgen import demo
from loadgen.cli import main
from loadgen.clients import RunError
from loadgen.plan import Plan
from loadgen.reports.report import Report, from_json
from loadgen.resources import EVERY_S
from loadgen.runner import run_scenario
from loadgen.slowdown import Schedule
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.launcher.supervised import ROOT
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow

PAGES = {f"/site/{number}": bytes([number % 256]) * (number * 40) for number in range(200)}
LIGHT = ("--files", "3", "--clients", "1", "--rate", "100")
ENDLESS_COUNT = "1000000000"
ENDLESS = ("--count", ENDLESS_COUNT, "--idle", "0")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Return the balancer of a cluster that has PAGES."""
    # The visit counts would be reset if a statistics period ended during a run.
    directory = tmp_path_factory.mktemp("cluster")
    with launch(directory, layout=NodeCluster, period_s=3600.0, dead_s=15) as cluster:
        assert main(["run", "-b", cluster.endpoint]) == 2, "a cluster without pages must be refused"
        cluster.admin.put(PAGES)
        yield cluster.endpoint


def loaded(tmp_path: Path, balancer: str, flags: str, code: int = 0) -> Report:
    path = tmp_path / "report.json"
    words = ["run", "-b", balancer, "--json", str(path), "--idle", "0", "--clients", "1", *flags.split()]
    assert main(words) == code
    return from_json(path.read_bytes())


def running(balancer: str, *flags: str) -> "subprocess.Popen[bytes]":
    """A run as a process of its own, once it makes requests."""
    process = subprocess.Popen(
        [sys.executable, "-m", "loadgen", "run", "-b", balancer, *LIGHT, *flags],
        cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    with dws.connect(balancer) as client:
        before = client.status().lookups
        until(
            lambda: client.status().lookups >= before + 100 or process.poll() is not None, "it asks for pages"
        )
    assert process.poll() is None
    return process


@pytest.fixture(scope="module")
def report(site: str, tmp_path_factory: pytest.TempPathFactory) -> Report:
    flags = "--count 501 --threads 3 --files 5 --clients 2 --seed 7 --idle 0.2"
    return loaded(tmp_path_factory.mktemp("run"), site, flags)


def test_downloads_are_counted_and_come_from_all_servers(report: Report) -> None:
    assert report.summary is not None
    together = report.summary.together
    assert (together.requests, together.pages, together.failed) == (1002, 5010, 0)
    assert sum(one.pages for one in report.summary.servers) == 5010
    assert [one.server for one in report.summary.servers] == ["web-1", "web-2"]
    assert all(one.pages for one in report.summary.servers)


def test_pages_of_threads_with_one_client_are_counted_once(site: str, tmp_path: Path) -> None:
    # No page twice: two callers who want the same one at once may share its delivery.
    listed = tmp_path / "names"
    listed.write_text("\n".join(PAGES), encoding="utf-8")
    flags = f"--one-client --threads 16 --files 1 --count {len(PAGES)} --choice list:{listed}"
    [client] = loaded(tmp_path, site, flags).clients
    assert client.tallies["download"].bytes == sum(map(len, PAGES.values()))
    assert sum(client.served.values()) == len(PAGES)


def test_runs_with_the_same_seed_download_the_same_number_of_bytes(site: str, tmp_path: Path) -> None:
    reports = [loaded(tmp_path, site, f"--count 40 --seed {seed} --choice zipf:1") for seed in (1, 1, 2)]
    one, again, other = (report.clients[0].tallies["download"].bytes for report in reports)
    assert one == again != other


def test_run_requests_only_the_pages_in_the_names_file(site: str, tmp_path: Path) -> None:
    listed = tmp_path / "names"
    listed.write_text("/site/1\n/site/2\n", encoding="utf-8")
    report = loaded(tmp_path, site, f"--count 10 --files 2 --names {listed}")
    assert report.clients[0].tallies["download"].bytes == 10 * (40 + 80)
    assert report.pages == 2


def test_unknown_names_are_refused(site: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    listed = tmp_path / "names"
    listed.write_text("/site/1\n/nowhere\n", encoding="utf-8")
    assert main(["run", "-b", site, "--names", str(listed)]) == 2
    assert "1 of 2 names are not in the cluster; the first is /nowhere" in capfd.readouterr().err


def test_run_refuses_more_files_per_request_than_there_are_pages(site: str, tmp_path: Path) -> None:
    listed = tmp_path / "names"
    listed.write_text("/site/1\n", encoding="utf-8")
    assert main(["run", "-b", site, "--names", str(listed), "--files", "2"]) == 2


def test_uploads_are_in_the_cluster_afterwards(site: str, tmp_path: Path) -> None:
    report = loaded(tmp_path, site, "--request upload --count 6 --threads 2 --files 20 --size 1KiB")
    assert report.summary is not None
    assert (report.summary.together.pages, report.summary.skipped) == (120, 0)
    with dws.connect(site) as client:
        stored = list(client.list(report.prefix + "/"))
    assert len(stored) == len({record.digest for record in stored}) == 120
    assert {record.size for record in stored} == {1024}


def test_files_of_a_directory_are_uploaded(site: str, tmp_path: Path) -> None:
    for number in range(6):
        (tmp_path / f"{number}.txt").write_bytes(bytes([number]) * 10)
    flags = f"--request upload --count 2 --threads 2 --files 1 --from {tmp_path}"
    report = loaded(tmp_path, site, flags)
    with dws.connect(site) as client:
        stored = {record.name: client.get(record.name) for record in client.list(report.prefix + "/")}
    assert len(stored) == 2
    assert all(body == bytes([int(name[-5])]) * 10 for name, body in stored.items())


def test_mixed_load_at_a_fixed_rate_reports_both_kinds_and_lateness(site: str, tmp_path: Path) -> None:
    report = loaded(tmp_path, site, "--request mixed --rate 500 --count 100 --threads 4 --files 3")
    assert report.summary is not None
    assert {one.kind for one in report.summary.latencies} == {"download", "upload"}
    assert report.summary.together.requests == 100
    assert report.summary.late is not None
    assert report.summary.late.count == 100


def test_run_exits_with_4_and_one_error_line_if_the_balancer_is_unreachable(
    capfd: pytest.CaptureFixture[str],
) -> None:
    assert main(["run", "-b", "tcp://127.0.0.1:9", "--timeout", "0.5"]) == 4
    said = capfd.readouterr().err
    assert "tcp://127.0.0.1:9" in said
    assert said.count("\n") == 1


def test_run_exits_with_2_for_an_invalid_endpoint(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-b", "nonsense"]) == 2
    assert "nonsense" in capfd.readouterr().err


def test_an_interrupted_run_reports_what_it_measured(site: str, tmp_path: Path) -> None:
    process = running(site, *ENDLESS, "--json", str(tmp_path / "report.json"))
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=WITHIN_S)
    assert (process.returncode, err) == (130, b"")
    assert b"Interrupted" in out
    report = json.loads((tmp_path / "report.json").read_bytes())
    assert report["interrupted"] is True
    assert report["summary"]["together"]["requests"] > 0
    assert report["summary"]["together"]["failed"] == 0


def test_client_processes_exit_when_their_runner_is_killed(site: str) -> None:
    process = running(site, *ENDLESS)
    process.kill()
    process.communicate(timeout=WITHIN_S)
    # That its client processes have ended is what the fixture checks that looks for processes left behind.


def test_run_fails_with_one_error_line_if_a_client_process_dies(site: str) -> None:
    process = running(site, *ENDLESS)
    psutil.Process(process.pid).children()[0].kill()
    _, err = process.communicate(timeout=WITHIN_S)
    assert process.returncode == 1
    assert b"exited early: status -9" in err
    assert err.count(b"\n") == 1


def test_replayed_trace_downloads_as_many_bytes_as_the_recorded_run(site: str, tmp_path: Path) -> None:
    flags = "--count 30 --files 3 --clients 2 --threads 2 --rate 500 --warmup 0.1"
    once = loaded(tmp_path, site, f"{flags} --record-trace {tmp_path / 'trace'}")
    again = loaded(tmp_path, site, f"{flags} --choice trace:{tmp_path / 'trace'}")
    assert len((tmp_path / "trace").read_bytes().splitlines()) == 1 + 60
    bytes_read = [sum(one.tallies["download"].bytes for one in report.clients) for report in (once, again)]
    assert bytes_read[0] == bytes_read[1]
    assert [one.name for one in tmp_path.iterdir() if one.name.startswith("dws-trace-")] == []


def test_list_choice_cycles_through_the_listed_pages(site: str, tmp_path: Path) -> None:
    (tmp_path / "list").write_text("/site/3\n/site/1\n/site/2\n", encoding="utf-8")
    report = loaded(tmp_path, site, f"--count 6 --files 1 --clients 2 --choice list:{tmp_path / 'list'}")
    assert sum(one.tallies["download"].bytes for one in report.clients) == 4 * (40 + 80 + 120)


def test_report_has_idle_and_loaded_node_samples_and_visit_counts(report: Report) -> None:
    assert [node.name for node in report.nodes] == ["balancer", "web-1", "web-2"]
    for node in report.nodes:
        assert node.pid
        assert len(node.idle) >= 2
        assert node.loaded[-1].cpu_s > node.idle[-1].cpu_s
        assert node.loaded[-1].rss_bytes > MIB
        assert node.loaded[-1].sent_bytes > node.idle[-1].sent_bytes
        assert node.died_at_s is None
    pages = report.summary.together.pages if report.summary else 0
    sent = sum(node.loaded[-1].sent_bytes - node.idle[-1].sent_bytes for node in report.nodes[1:])
    assert sent > sum(one.tallies["download"].bytes for one in report.clients)
    assert [entry.server for entry in report.book] == ["web-1", "web-2"]
    assert sum(entry.visits for entry in report.book) >= pages
    assert all(entry.hot for entry in report.book)


def test_runners_with_the_same_start_time_start_together(site: str, tmp_path: Path) -> None:
    # Late enough for all to have connected by then, on a machine of any speed.
    began_s = time.monotonic()
    flags = "--count 20 --idle 0 --clients 1"
    run = [sys.executable, "-m", "loadgen", "run", "-b", site, *flags.split()]
    subprocess.run(run, cwd=ROOT, check=True, capture_output=True)
    enough_s = 4 * (time.monotonic() - began_s)
    at = datetime.now().astimezone() + timedelta(seconds=enough_s)
    # In the middle of a second: reports tell whole ones.
    flags = f"--start-at {at.replace(microsecond=500_000).isoformat()}"
    processes = [
        subprocess.Popen(
            [*run, *flags.split(), "--seed", str(seed), "--json", str(tmp_path / str(seed))],
            cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )
        for seed in (1, 2)
    ]  # fmt: skip
    ended = [(each.communicate(timeout=enough_s + WITHIN_S)[1], each.returncode) for each in processes]
    assert ended == [(b"", 0)] * 2
    starts = {from_json((tmp_path / str(seed)).read_bytes()).started for seed in (1, 2)}
    assert len(starts) == 1


def test_custom_scenario_example_runs_without_failures() -> None:
    said = subprocess.run(
        [sys.executable, ROOT / "examples" / "load_any_router.py"],
        cwd=ROOT / "docs", capture_output=True, text=True, timeout=WITHIN_S, check=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )  # fmt: skip
    assert "Failures: none." in said.stdout


def test_missing_scenario_module_raises_run_error() -> None:
    with pytest.raises(RunError, match="module not found: No module named 'nowhere'"):
        run_scenario(Plan(clients=1), "nowhere:Nothing", "tcp://127.0.0.1:9")


def test_echo_benchmark_compares_the_generator_with_a_bare_loop() -> None:
    """That it measures: how much it reaches is a figure for a machine that does nothing else."""
    said = subprocess.run(
        [sys.executable, "-m", "loadgen.echo", "--rounds", "1", "--seconds", "0.1"],
        cwd=ROOT, capture_output=True, text=True, timeout=WITHIN_S, check=False,
    )  # fmt: skip
    assert said.stderr == ""
    assert said.stdout.startswith("round 1: bare loop ")
    assert said.returncode == (0 if "\nreached: " in said.stdout else 1)


def test_load_runs_through_a_gateway_and_reports_show_a_killed_server(tmp_path: Path) -> None:
    with launch(tmp_path / "cluster", "--http-port", 0, layout=NodeCluster, webservers=3) as local:
        until(lambda: len(local.http_endpoints()) == 3, "each web server has an HTTP endpoint")
        for number in range(20):  # a batch each: on different pairs of servers
            local.admin.put({f"/site/{number}/{page}": bytes([page]) * 500 for page in range(5)})
        gateway = local.serve("gateway", "gateway")
        flags = f"--http {gateway} --request mixed --count 40 --clients 2 --files 3 --size 1KiB --idle 0.5"
        report = loaded(tmp_path, local.endpoint, flags)
        assert report.summary is not None
        assert (report.summary.together.requests, report.summary.together.failed) == (80, 0)
        assert {one.server for one in report.summary.servers if one.pages} <= {"web-1", "web-2", "web-3"}
        assert [node.name for node in report.nodes][:2] == ["balancer", "gateway"]

        killed = tmp_path / "killed"
        load = running(local.endpoint, "--json", str(killed), "--count", ENDLESS_COUNT)
        pid = local.nodes["web-1"].pid
        killed_at = time.monotonic()
        local.kill("web-1")
        local.start("web-1")
        local.wait_alive()
        # The runner shows its samples only at the end, and takes them less often on a slow machine.
        time.sleep(4 * EVERY_S + time.monotonic() - killed_at)
        load.send_signal(signal.SIGINT)
        load.communicate(timeout=WITHIN_S)
        report = from_json(killed.read_bytes())
        by_name = {node.name: node for node in report.nodes}
        dead = by_name["web-1"]
        assert dead.pid == pid
        assert dead.died_at_s is not None
        assert 0 < dead.died_at_s < report.clients[0].elapsed_s
        assert "it was back" in dead.note
        assert all(by_name[name].died_at_s is None for name in ("balancer", "web-2", "web-3"))


def test_scaled_down_demo_passes_and_writes_an_html_report(
    capfd: pytest.CaptureFixture[str], monkeypatch: Any, tmp_path: Path
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    library = tmp_path / "library"
    (library / "__pycache__").mkdir(parents=True)
    (library / "__pycache__" / "a.pyc").write_bytes(b"skipped")
    for number in range(50):
        (library / f"{number}.py").write_bytes(b"x" * number * 100)
    options = demo.Options(
        library=library, large_bytes=3 * MIB, load_s=1.0, webservers=3, html=tmp_path / "r.html",
        slowdown=Schedule(0.5, 1.0, 1.5),
    )  # fmt: skip
    code = demo.main(options)
    said = capfd.readouterr().out
    assert code == 0, said
    assert "0 of " in said
    uploads, jobs = map(int, re.search(r"(\d+) uploads, (\d+) backup jobs", said).groups())
    assert jobs >= uploads > 0
    assert "each client made at least 1,000 requests per minute: " in said
    assert "at least two copies on live servers" in said
    assert said.rstrip().endswith(f"HTML report with charts: {tmp_path / 'r.html'}")
    assert "at least two copies on live servers" in (tmp_path / "r.html").read_text("utf-8")
    assert "ok   0 reads failed around the slowdown" in said
    for kind in ("ZeroMQ clients", "browsers"):
        assert f"<h2>A server slows down: {kind}</h2>" in (tmp_path / "r.html").read_text("utf-8")
    assert not list(tmp_path.glob("dws-demo-*"))
