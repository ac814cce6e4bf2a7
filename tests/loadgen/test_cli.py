"""The command line: what it makes of its flags, and how it ends. No cluster: the runner is a stand-in."""

from pathlib import Path
from typing import Any

import pytest

from loadgen import runner
from loadgen.cli import main
from loadgen.histogram import Histogram
from loadgen.http_requests import HttpRequests
from loadgen.measured import ClientResult, Failure, Tally
from loadgen.plan import Plan, PlanError
from loadgen.reports.report import Report, from_json
from loadgen.sizes import parse_size


class Runner:
    """Stands in for loadgen.runner: keeps what it was asked, answers with a report."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.asked: dict[str, Any] = {}
        self.failures: list[Failure] = []
        self.interrupted = False
        self.error: Exception | None = None
        monkeypatch.setattr(runner, "survey", self.survey)
        monkeypatch.setattr(runner, "run", self.run)
        self.is_gateway = True
        monkeypatch.setattr(runner, "leads_to_cluster", lambda url, timeout_s, access: self.is_gateway)
        monkeypatch.setattr(runner, "run_http", self.run_http)
        monkeypatch.setattr(runner, "run_scenario", self.run_scenario)

    def survey(
        self, balancer: str, plan: Plan, wanted: Any, timeout_s: float, http: str, access: Any
    ) -> runner.Site:
        self.asked.update(surveyed=http, balancer=balancer, wanted=wanted, timeout_s=timeout_s)
        if self.error:
            raise self.error
        return runner.Site(["web-1"], [f"/{number}" for number in range(100)], too_large=1)

    def run_http(self, plan: Plan, requests: HttpRequests, url: str, **fields: Any) -> Report:
        self.asked.update(requests=requests)
        report = self._report(plan, [], fields)
        report.target = "server"
        return report

    def run_scenario(self, plan: Plan, scenario: str, endpoint: str, **fields: Any) -> Report:
        self.asked.update(scenario=scenario, endpoint=endpoint)
        return self._report(plan, [], fields)

    def run(self, plan: Plan, site: runner.Site, balancer: str, **fields: Any) -> Report:
        return self._report(plan, site.servers, fields)

    def _report(self, plan: Plan, servers: list[str], fields: dict[str, Any]) -> Report:
        self.asked.update(fields, plan=plan)
        tally = Tally(5, 50, 500, self.failures, Histogram().to_plain())
        clients = [ClientResult(0, 1.0, 0.5, {"download": tally}, {"web-1": 50})]
        return Report("2030-01-01", "test", plan, 100, servers, self.interrupted, clients)


@pytest.fixture
def stand_in(monkeypatch: pytest.MonkeyPatch) -> Runner:
    monkeypatch.delenv("DWS_BALANCER", raising=False)
    return Runner(monkeypatch)


def test_flags_become_the_plan(stand_in: Runner, capsys: pytest.CaptureFixture[str]) -> None:
    flags = (
        "--request download --count 20 --threads 3 --files 7 --clients 2 --rate 50 --seed 9 "
        "--choice zipf:1.1 -b tcp://b:1 --timeout 3"
    )
    assert main(["run", *flags.split()]) == 0
    assert stand_in.asked["plan"] == Plan(
        count=20, threads=3, files=7, clients=2, rate=50.0, seed=9, choice="zipf:1.1"
    )
    assert stand_in.asked["balancer"] == "tcp://b:1"
    assert stand_in.asked["timeout_s"] == 3.0
    said = capsys.readouterr()
    assert "open loop, 50 requests per second" in said.out
    assert said.err == "1 page over 64 MiB is skipped.\n"


def test_environment_variable_overrides_the_default_balancer(
    stand_in: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["run"]) == 0
    assert stand_in.asked["balancer"] == "tcp://127.0.0.1:5600"
    monkeypatch.setenv("DWS_BALANCER", "tcp://elsewhere:1")
    assert main(["run"]) == 0
    assert stand_in.asked["balancer"] == "tcp://elsewhere:1"


def test_http_flag_sets_the_url_for_the_survey_and_the_run(stand_in: Runner) -> None:
    assert main(["run", "--http", "http://h:1"]) == 0
    assert stand_in.asked["surveyed"] == stand_in.asked["http"] == "http://h:1"


@pytest.mark.parametrize(
    ("flags", "is_gateway", "is_plain"),
    [
        ("--http http://h:1", True, False),
        ("--http http://h:1", False, True),
        ("http://h:1", True, True),
        ("--http h:1/a?b=1", True, True),
        ("--http http://h:1 --header A:b", True, True),
        ("--http http://h:1 --body x", True, True),
        ("--http http://h:1 -b tcp://b:1", False, False),
        ("--http http://h:1 --names NAMES", False, False),
        ("--http http://h:1 --request upload", False, False),
        ("--http http://h:1 --choice list:NAMES", False, False),
    ],
)
def test_flags_and_gateway_detection_select_page_or_plain_http_mode(
    stand_in: Runner, tmp_path: Path, flags: str, is_gateway: bool, is_plain: bool
) -> None:
    (tmp_path / "names").write_text("/a\n")
    stand_in.is_gateway = is_gateway
    assert main(["run", *flags.replace("NAMES", str(tmp_path / "names")).split()]) == 0
    assert ("requests" in stand_in.asked) == is_plain
    assert ("surveyed" in stand_in.asked) != is_plain


def test_plain_http_run_ignores_the_balancer_environment_variable(
    stand_in: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DWS_BALANCER", "tcp://elsewhere:1")
    stand_in.is_gateway = False
    assert main(["run", "--http", "http://h:1/a", "--json", str(tmp_path / "r")]) == 0
    assert stand_in.asked["requests"].requests == [("GET", "/a")]
    assert stand_in.asked["plan"].files == 1
    assert "tcp://elsewhere:1" not in from_json((tmp_path / "r").read_bytes()).command


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--header A:b", "give the server's URL with --http"),
        ("--http http://h:1 --header A:b --request upload", "cannot be combined with --request upload"),
        ("--http http://h:1/?a -b tcp://b:1", "cannot be combined with --balancer"),
        ("--http http://h:1 --files 5", "--files needs a list of pages, but no dws gateway responds"),
        ("--http http://h:1 --choice zipf:1", "--names FILE"),
        ("--scenario /nowhere.py", "file not found"),
        ("--scenario Name", "must look like my.py"),
        ("--scenario loadgen.a:B --http http://h:1", "--endpoint"),
        ("--http http://h:1 --max-stale 1s", "--max-stale applies only to dws clients"),
        ("--scenario loadgen.a:B --one-client", "--one-client applies only to dws clients"),
        ("--stages 30s", "TIME:USERS"),
        ("--stages 30s:5 --duration 3", "remove --duration"),
        ("--stages 30s:300 --clients 1", "must peak at 1 to 256 users"),
        ("--think 1s --rate 5", "a rate cannot be combined with"),
        ("--think 3s..1s", "the lower value first"),
        ("http://h:1 --expect 200", "must look like status=200"),
        ("-k", "apply only to HTTP servers"),
        ("--max-stale=-1", "must be 0 s or more"),
        ("--scenario loadgen.a:B --option x", "NAME=VALUE"),
    ],
)
def test_conflicting_or_malformed_flags_are_refused_with_the_cause(
    stand_in: Runner, capsys: pytest.CaptureFixture[str], flags: str, said: str
) -> None:
    stand_in.is_gateway = False
    assert main(["run", *flags.split()]) == 2
    assert said in capsys.readouterr().err


def test_custom_scenario_receives_its_endpoint_and_options(stand_in: Runner) -> None:
    flags = "--scenario my.module:Name --endpoint tcp://h:1 --option a=b=c --option d="
    assert main(["run", *flags.split()]) == 0
    assert (stand_in.asked["scenario"], stand_in.asked["endpoint"]) == ("my.module:Name", "tcp://h:1")
    assert stand_in.asked["options"] == {"a": "b=c", "d": ""}


def test_numeric_flags_accept_units_and_thousands_separators(stand_in: Runner) -> None:
    flags = "--count 1,000 --rate 1.5k --duration 2m --warmup 500ms --timeout 3s --size 4,096 --idle 0s"
    assert main(["run", *flags.split()]) == 0
    plan = stand_in.asked["plan"]
    assert (plan.count, plan.rate, plan.duration_s, plan.warmup_s) == (1000, 1500.0, 120.0, 0.5)
    assert (stand_in.asked["timeout_s"], stand_in.asked["idle_s"], plan.size_bytes) == (3.0, 0.0, 4096)


def test_names_file_is_read_without_comments_and_blank_lines(stand_in: Runner, tmp_path: Path) -> None:
    listed = tmp_path / "names"
    listed.write_text("/a\n# not this\n\n/b c\n", encoding="utf-8")
    assert main(["run", "--names", str(listed)]) == 0
    assert stand_in.asked["wanted"] == ["/a", "/b c"]


def test_uploads_take_the_files_of_a_directory(stand_in: Runner, tmp_path: Path) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "b.txt").write_bytes(b"b")
    (tmp_path / "a.txt").write_bytes(b"a")
    assert main(["run", "--request", "upload", "--from", str(tmp_path)]) == 0
    assert stand_in.asked["files"] == [
        ("a.txt", str(tmp_path / "a.txt")), ("d/b.txt", str(tmp_path / "d" / "b.txt")),
    ]  # fmt: skip
    assert stand_in.asked["prefix"].startswith("/load/")
    assert stand_in.asked["plan"].files == 2, "the report must not claim the default of 10"


def test_json_goes_to_a_file_or_to_standard_output(
    stand_in: Runner, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "--json", str(tmp_path / "report.json")]) == 0
    assert from_json((tmp_path / "report.json").read_bytes()).clients[0].served == {"web-1": 50}
    assert "Failures: none" in capsys.readouterr().out
    assert main(["run", "--json", "-"]) == 0
    said = capsys.readouterr()
    assert from_json(said.out.encode()).pages == 100
    assert "Failures: none" in said.err


def test_run_saves_an_html_report_and_records_its_command_line(
    stand_in: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DWS_BALANCER", "tcp://elsewhere:1")
    files = ["--html", str(tmp_path / "r.html"), "--json", str(tmp_path / "r")]
    assert main(["run", "--count", "7", *files]) == 0
    assert "50 pages per second, none failed" in (tmp_path / "r.html").read_text(encoding="utf-8")
    command = from_json((tmp_path / "r").read_bytes()).command
    assert command[:4] == ["dws-loadgen", "run", "--count", "7"]
    assert command[-2:] == ["-b", "tcp://elsewhere:1"]


def test_duration_without_a_count_leaves_the_count_unlimited(stand_in: Runner) -> None:
    assert main(["run", "--duration", "3", "--warmup", "1", "--idle", "0"]) == 0
    plan = stand_in.asked["plan"]
    assert (plan.count, plan.duration_s, plan.warmup_s) == (None, 3.0, 1.0)
    assert stand_in.asked["idle_s"] == 0
    assert main(["run", "--duration", "3", "--count", "9"]) == 0
    assert stand_in.asked["plan"].count == 9


def test_start_at_flag_accepts_only_a_valid_future_time(
    stand_in: Runner, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "--start-at", "2999-01-01T12:00:00"]) == 0
    assert stand_in.asked["start_at"].year == 2999
    for wrong in ("2001-01-01T12:00:00", "noon", "+x"):
        assert main(["run", "--start-at", wrong]) == 2
    assert "is in the past" in capsys.readouterr().err


def test_crossed_threshold_exits_with_99(stand_in: Runner, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "--fail-if", "pages/s<1000", "--fail-if", "failed>0"]) == 99
    said = capsys.readouterr().out
    assert "✗ fail if pages/s<1000: pages/s is 50" in said
    assert "✓ fail if failed>0: failed is 0" in said


def test_failure_threshold_determines_the_exit_code_unless_interrupted(stand_in: Runner) -> None:
    stand_in.failures = [Failure("TimedOut", 1, 0.5, "no answer")]
    assert main(["run", "--fail-if", "failed>20%"]) == 0
    assert main(["run", "--fail-if", "failed>10%"]) == 99
    stand_in.interrupted = True
    assert main(["run", "--fail-if", "failed>10%"]) == 130


def test_baseline_flag_compares_the_run_with_a_saved_report(
    stand_in: Runner, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = tmp_path / "before.json"
    assert main(["run", "--json", str(before)]) == 0
    assert main(["run", "--baseline", str(before), "--json", str(tmp_path / "after.json")]) == 0
    assert "1.00 times as fast as before.json, which reached 50 pages per second." in capsys.readouterr().out
    assert main(["run", "--threads", "8", "--baseline", str(before)]) == 0
    assert "! The load settings differ (before.json → this run): threads 4 → 8." in capsys.readouterr().out
    assert main(["run", "--baseline", str(before), "--fail-if", "speedup<1.5"]) == 99


def test_run_exits_with_1_on_failed_requests_and_130_on_interruption(stand_in: Runner) -> None:
    stand_in.failures = [Failure("TimedOut", 1, 0.5, "no answer")]
    assert main(["run"]) == 1
    stand_in.interrupted = True
    assert main(["run"]) == 130


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (runner.RunError("no answer from tcp://127.0.0.1:1 for 10 s", unreachable=True), 4),
        (runner.RunError("client 1 ended early"), 1),
        (PlanError("there are no pages"), 2),
        (KeyboardInterrupt(), 130),
    ],
)
def test_run_error_prints_one_line_and_sets_the_exit_code(
    stand_in: Runner, capsys: pytest.CaptureFixture[str], error: Exception, code: int
) -> None:
    stand_in.error = error
    assert main(["run"]) == code
    said = capsys.readouterr()
    assert said.out == ""
    # click begins a new line after the ^C that a terminal shows
    assert said.err.strip("\n") == f"dws-loadgen: error: {str(error) or 'interrupted'}"


@pytest.mark.parametrize(
    "flags",
    [
        "--threads 0",
        "--clients 0",
        "--count 0",
        "--files 0",
        "--rate 0",
        "--rate -5",
        "--rate nan",
        "--rate 1e9",
        "--rate often",
        "--rate 1,5",
        "--rate 1,00",
        "--count 1.5",
        "--duration 3q",
        "--choice zipf",
        "--request delete",
        "--timeout 0",
        "--size 4q",
        "--request upload --size 1MiB --files 100",
        "--names /nowhere",
        "--request upload --from /nowhere",
        "--json /nowhere/report.json",
        "--html /nowhere/report.html",
        "--fail-if p99",
        "--fail-if p99>50",
        "--fail-if nothing>0",
        "--baseline /nowhere",
        "--baseline /dev/null",
        "--duration 0",
        "--warmup -1",
        "--start-at yesterday",
        "--idle -1",
        "--nonsense",
    ],
)
def test_invalid_flags_print_one_line_and_exit_with_2(
    stand_in: Runner, capsys: pytest.CaptureFixture[str], flags: str
) -> None:
    assert main(["run", *flags.split()]) == 2
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err.startswith("dws-loadgen: error: ")
    assert said.err.count("\n") == 1
    assert not stand_in.asked


def test_a_directory_that_cannot_be_uploaded_is_refused(
    stand_in: Runner, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    upload = ["run", "--request", "upload", "--from", str(tmp_path)]
    assert main(upload) == 2
    assert "no files" in capsys.readouterr().err
    (tmp_path / "link").symlink_to("nowhere")
    assert main(upload) == 2
    assert "symbolic links" in capsys.readouterr().err
    (tmp_path / "link").unlink()
    (undecodable := tmp_path / "a\udcffb").write_bytes(b"")
    assert main(upload) == 2
    assert "UTF-8" in capsys.readouterr().err
    undecodable.unlink()
    for name in "abc":
        with (tmp_path / name).open("wb") as large:
            large.truncate(40 << 20)
    assert main([*upload, "--files", "2"]) == 2
    assert "exceeds the batch size limit" in capsys.readouterr().err
    assert main([*upload, "--files", "1"]) == 0


def test_names_file_with_invalid_utf_8_is_refused(stand_in: Runner, tmp_path: Path) -> None:
    (tmp_path / "names").write_bytes(b"/\xe4")
    assert main(["run", "--names", str(tmp_path / "names")]) == 2


def test_help_is_printed_without_a_command_and_on_request(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    assert "demo" in capsys.readouterr().err
    assert main(["run", "--help"]) == 0
    assert "--request upload --files 100 --size 4KiB" in capsys.readouterr().out
    assert main(["--version"]) == 0


@pytest.mark.parametrize(
    ("text", "size"),
    [("0", 0), ("4096", 4096), ("4k", 4096), ("4KiB", 4096), ("4 kb", 4000), ("1.5MiB", 3 << 19)],
)
def test_parse_size_accepts_binary_and_decimal_units(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "k", "-1", "4 q", "4KiB/s", "0x10", "1e3"])
def test_parse_size_refuses_invalid_sizes(text: str) -> None:
    with pytest.raises(PlanError, match="size"):
        parse_size(text)


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (["http://me:hunter2@h:1"], 0),
        (["--http=me:a @hunter2@h:1"], 0),
        (["http://h:1/?api_key=hunter2", "-H", "Authorization: Bearer hunter2", "-HCookie: a=hunter2"], 0),
        (["http://h:1", "--body", '{"password": "a hunter2"}'], 0),
        (["--scenario", "a:B", "--endpoint", "db://me:hunter2@h", "--option", "password=a hunter2"], 0),
        (["http://me:hunter2#/@h:1"], 2),
        (["ftp://me:hunter2@h:1"], 2),
        (["http://h:1", "me:hunter2@h:1"], 2),
        (["http://h:1", "-H", "Authorization Bearer hunter2"], 2),
    ],
)
def test_credentials_are_in_no_output(
    stand_in: Runner, capsys: pytest.CaptureFixture[str], words: list[str], code: int
) -> None:
    assert main(["run", *words, "--json", "-"]) == code
    assert "hunter2" not in "".join(capsys.readouterr())
