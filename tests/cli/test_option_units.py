"""Every option and setting that takes a time or a size reads the same spellings, with the same warnings."""

import re

import click
import pytest

from dws.cli.hosts.config import parse_changes
from dws.cli.program import program
from dws.cli.session import Session
from dws.errors import ConfigError
from dws.settings.resolution import SETTINGS, Settings
from tests.support.command_line import root_context

#: A time of day, and a time that must not be relative.
WITHOUT_UNITS = {"dws backup-schedule set --at", "dws host run --at", "dws setup --at"}
NOW = 1_800_000_000.0  # 2027-01-15 08:00 UTC


def walk(context):
    command = context.command
    for param in command.params:
        yield f"{context.command_path} {param.opts[-1]}".replace("program", "dws"), param
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        yield from walk(click.Context(command.get_command(context, name), context, name))


OPTIONS = dict(walk(root_context(program)))
TIMES = {name for name, it in OPTIONS.items() if re.search(r"\b(TIME|PERIOD|AGE)\b", it.metavar or "")}
SIZES = {name for name, it in OPTIONS.items() if "SIZE" in (it.metavar or "")}


@pytest.fixture
def read(capsys, monkeypatch):
    """A function that returns an option's value, or None if it is refused, and its warnings."""
    monkeypatch.setattr("time.time", lambda: NOW)

    def read(name, text):
        option, session = OPTIONS[name], Session()
        if option.metavar == "MODE:PERIOD":
            text = f"governance:{text}"
        try:
            with click.Context(program, obj=session) as context:
                value = option.process_value(context, text)
            for key, flag in session.flags.items():
                value = Settings({}, {}).get(key, flag)
        except (click.BadParameter, ConfigError):
            value = None
        return value, capsys.readouterr().err

    return read


def test_option_that_seems_to_take_a_time_or_a_size_declares_it():
    words = r"(_s|bytes|size|timeout|seconds|minutes|hours|days|duration|interval|since|until|ttl)\b|how long"
    for name, it in OPTIONS.items():
        described = f"{it.name} {it.metavar} {(getattr(it, 'help', '') or '')[:8]}"
        if re.search(words, described.lower()) and not getattr(it, "is_flag", False):
            assert name in TIMES | SIZES, f"give {name} the metavar TIME or SIZE, and a parser from times.py"


def test_time_options_share_spellings_and_warnings(read):
    for name in TIMES - WITHOUT_UNITS:
        value, _ = read(name, "6min")
        assert value is not None, name
        for text in ("6min", "360s", " 6 Minutes ", "5m60s", "0.1h"):
            assert read(name, text) == (value, ""), name
        is_short = not read(name, "180d")[0] or re.search(r"^dws sim |--(timeout|period)$", name)
        is_point_in_time = read(name, "2026-12-24 18:00")[0]
        assert read(name, "6m")[0] == (value if is_short or is_point_in_time else None), name
        for text in ("6M",) if is_short else ("6M", "6m", "360"):
            doubtful, said = read(name, text)
            assert doubtful is None or (doubtful == value and said.count("means 6 minutes") == 1), name
        assert read(name, "1,5h")[0] is read(name, "6 months")[0] is None, name


def test_size_options_share_spellings_and_warnings(read):
    for name in SIZES:
        for text in ("1GiB", " 1 g ", "1024M", "1,073,741,824"):
            assert read(name, text) == (2**30, ""), name
        assert read(name, "1,5G")[0] is None, name
        # The simulator itself refuses so slow a line.
        assert "5 means 5 B" in read(name, "5")[1] or name.endswith("--line"), name


def test_settings_share_spellings_and_warnings():
    for key, setting in SETTINGS.items():
        if re.search(r"(_bytes|_size|_s)$", key):
            is_size = "_bytes" in key or "_size" in key
            clear, value, doubtful = ("1 GiB", 2**30, "5") if is_size else ("6 min", 360, "6M")
            settings = Settings({setting.variable: clear}, {})
            assert (settings.get(key), settings.warnings()) == (value, [])
            assert f"{doubtful} means" in Settings({setting.variable: doubtful}, {}).warnings()[0]


def test_setting_warns_on_every_way_in(read, capsys):
    (warning,) = Settings({}, {"config": {"scrub_every_s": "6m", "dead_s": "6m"}}).warnings()
    assert warning in read("dws host run --set", ["scrub_every_s=6m"])[1]
    with root_context(program):
        parse_changes(["scrub_every_s=6m"])
    assert warning in capsys.readouterr().err


@pytest.mark.parametrize(("name", "text", "value"), [
    ("bucket set --quota", "off", 0), ("domain set --hsts", "none", 0), ("sim fuzz --line", "1e+06", 1e6),
    ("sim whatif --copy-rate", "1MB/s", 1e6), ("audit --since", "2027-01-15 08:00", NOW),
    ("audit --since", "100y", 0), ("restore --at", "20261217T230000Z", "20261217T230000Z"),
    ("restore --at", "yesterday", "2027-01-14T23:59:59+00:00"), ("restore --at", "", ""),
    ("restore --at", "2h ago", "2027-01-15T06:00:00+00:00"), ("host run --at", "2h", None),
    ("host run --at", "2027-01-01 10:00 Europe/Berlin", "2027-01-01T09:00:00+00:00"),
])  # fmt: skip
def test_option_reads_the_spellings_of_similar_options(read, name, text, value):
    assert read(f"dws {name}", text) == (value, "")
