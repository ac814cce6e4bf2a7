"""Settings: flags before the environment before files before defaults, and values that are none."""

import json
import os
from pathlib import Path

import pytest

from dws import errors
from dws.primitives.units import parse_size
from dws.protocol.config import Config
from dws.settings.resolution import SETTINGS, Settings
from tests.cli.fake_client import FakeClient, Run, tree


def settings(tmp_path: Path, file: str = "", **environ: str) -> Settings:
    (tmp_path / "dws.toml").write_text(file)
    return Settings.load({"HOME": "/nonexistent"} | environ, tmp_path)


@pytest.mark.parametrize(
    "text", ['"tcp://a:1, tcp://b:1"', '["tcp://a:1", "tcp://b:1"]', '"tcp://a:1,tcp://b:1,"']
)
def test_balancer_setting_accepts_and_validates_multiple_endpoints(tmp_path: Path, text: str) -> None:
    assert settings(tmp_path, f"balancer = {text}").get("balancer") == "tcp://a:1,tcp://b:1"
    with pytest.raises(errors.ConfigError, match=r"balancer in .*'b:1' is not an endpoint.*'c' is not"):
        settings(tmp_path, 'balancer = ["tcp://a:1", "b:1", "c"]')


def test_setting_precedence_is_flag_environment_file_default(tmp_path: Path) -> None:
    file = 'balancer = "tcp://file:1"\n[config]\ncopies = 3\n'
    assert Settings({}, {}).get("balancer") == "tcp://127.0.0.1:5600"
    assert settings(tmp_path, file).get("balancer") == "tcp://file:1"
    both = settings(tmp_path, file, DWS_BALANCER="tcp://environment:1", DWS_COPIES="4")
    assert both.get("balancer") == "tcp://environment:1"
    assert both.get("balancer", "tcp://flag:1") == "tcp://flag:1"
    assert both.config({}).copies == 4
    assert both.config({"copies": "5"}).copies == 5
    assert both.config({"copies": "5"}, ("copies=6",)).copies == 6
    assert settings(tmp_path, file).config({}).copies == 3


def test_an_empty_variable_is_not_set(tmp_path: Path) -> None:
    assert settings(tmp_path, 'balancer = "tcp://file:1"', DWS_BALANCER="").get("balancer") == "tcp://file:1"


def test_every_config_field_can_be_set_by_file_variable_or_flag(tmp_path: Path) -> None:
    defaults = Config()
    for key, setting in SETTINGS.items():
        if not key.startswith("config."):
            continue
        field = key.removeprefix("config.")
        value = defaults.scrub_interval_s if field == "scrub_every_s" else getattr(defaults, field)
        text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
        toml = json.dumps(list(value) if isinstance(value, tuple) else value)
        assert getattr(settings(tmp_path, f"[config]\n{field} = {toml}\n").config({}), field) == value
        assert getattr(settings(tmp_path, **{setting.variable: text}).config({}), field) == value
        assert getattr(settings(tmp_path).config({}, (f"{field}={text}",)), field) == value


@pytest.mark.parametrize(
    ("file", "says"),
    [
        ("copies = 2", "unknown key copies; did you mean config.copies?"),
        ('balanser = "tcp://x:1"', "did you mean balancer?"),
        ('one = 1\n[config]\ntwo = 2\n[serve]\nbind = "x"', "unknown keys one, config.two"),
        ("[config]\ncopies = 'many'", "config.copies in "),
        ("[config]\ncopies = 40", "1 <= copies <= 16"),
        ("balancer = 5600", "balancer in "),
        ("[serve.balancer]\npeers = 'http://h:1'", "is not an etcd address such as etcd://"),
        ("balancer = 'tcp://h:99999'", "expected 1 to 65535"),
        ("[config]\nbeat_s = true", "config.beat_s"),
        ("[config.copies]\nx = 1", "config.copies"),
        ("balancer = ", "is not valid TOML"),
    ],
)
def test_invalid_config_file_raises_an_error_with_the_cause(run: Run, file: str, says: str) -> None:
    Path("dws.toml").write_text(file)
    result = run("serve", "balancer", "--data", "d", "-h")
    assert result.exit_code == 0, "help works with a broken file"
    with pytest.raises(errors.ConfigError) as raised:
        loaded = Settings.load()
        loaded.get("balancer")
        loaded.config({})
    assert says in str(raised.value)


def test_invalid_file_value_is_an_error_even_if_overridden(tmp_path: Path) -> None:
    with pytest.raises(errors.ConfigError, match="balancer in "):
        settings(tmp_path, "balancer = 5", DWS_BALANCER="tcp://h:1")


def test_config_file_may_start_with_a_byte_order_mark(tmp_path: Path) -> None:
    (tmp_path / "dws.toml").write_text('balancer = "tcp://file:1"\n', "utf-8-sig")
    assert Settings.load({}, tmp_path).get("balancer") == "tcp://file:1"


ROLES_FILE = """
[serve]
port = 1
bind = "192.0.2.11"
[serve.gateway]
port = 2
mode = "proxy"
"""


def test_role_table_overrides_the_shared_serve_table(tmp_path: Path) -> None:
    loaded = settings(tmp_path, ROLES_FILE)
    assert [loaded.of(role).get("serve.port") for role in ("balancer", "webserver", "gateway")] == [1, 1, 2]
    gateway = loaded.of("gateway")
    assert (gateway.get("serve.bind"), gateway.get("serve.mode")) == ("192.0.2.11", "proxy")
    assert gateway.get("serve.port", "3") == 3
    assert settings(tmp_path, ROLES_FILE, DWS_PORT="4").of("gateway").get("serve.port") == 4


def test_misspelled_environment_variable_prints_a_warning(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DWS_BALENCER", "tcp://h:1")
    result = run("ls", "/", "--json")
    assert result.exit_code == 0
    assert result.stderr == "dws: warning: unknown variable DWS_BALENCER; did you mean DWS_BALANCER?\n"


@pytest.mark.parametrize(
    ("variable", "near"),
    [("DWS_COPYS", "DWS_COPIES"), ("DWS_TIMEOUT", "DWS_TIMEOUT_S"), ("DWS_CONFG", "DWS_CONFIG")],
)
def test_unknown_variable_warning_suggests_the_closest_name(variable: str, near: str) -> None:
    assert Settings({variable: "1"}, {}).warnings() == [f"unknown variable {variable}; did you mean {near}?"]


def test_known_and_unrelated_variables_cause_no_warning() -> None:
    variables = [
        "DWS_CONFIG", "DWS_SEED_OF_MINE", "DWS_PID", "DWS_HOME", "DWS_VERSION", "DWSCOPYS", "COPYS",
        "DWS_TEST_SEED", "DWS_TEST_FAMILY", "DWS_SCREENSHOTS", "DWS_WRITE_TRANSCRIPTS", "DWS_WRITE_VECTORS",
        "DWS_SIM_SEEDS", "DWS_SIM_FIRST", *(setting.variable for setting in SETTINGS.values()),
    ]  # fmt: skip
    assert [variable for variable in variables if Settings({variable: "0"}, {}).warnings()] == []


def test_config_file_in_an_inaccessible_directory_is_ignored(tmp_path: Path) -> None:
    """As after `runuser -u dws` in a shell of root's: both the directory and HOME are root's."""
    (tmp_path / "dws.toml").write_text('balancer = "tcp://roots:1"')
    tmp_path.chmod(0)
    user = os.geteuid()
    try:
        if user == 0:
            os.seteuid(65_534)
        assert Settings.load({"HOME": str(tmp_path)}, tmp_path).get("balancer") == "tcp://127.0.0.1:5600"
    finally:
        os.seteuid(user)
        tmp_path.chmod(0o700)


def test_config_file_precedence_is_variable_cwd_home_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, here, named = tmp_path / "home", tmp_path / "here", tmp_path / "named.toml"
    tree(home, ".config/dws/dws.toml")
    here.mkdir()
    (home / ".config/dws/dws.toml").write_text('balancer = "tcp://home:1"')
    (tmp_path / "system.toml").write_text('balancer = "tcp://system:1"')
    monkeypatch.setattr("dws.settings.resolution.SYSTEM_FILE", tmp_path / "system.toml")
    environ = {"HOME": str(home)}
    assert Settings.load(environ, here).get("balancer") == "tcp://home:1"
    assert Settings.load({}, here).get("balancer") == "tcp://system:1"
    (here / "dws.toml").write_text('balancer = "tcp://here:1"')
    assert Settings.load(environ, here).get("balancer") == "tcp://here:1"
    named.write_text('balancer = "tcp://named:1"')
    assert Settings.load(environ | {"DWS_CONFIG": str(named)}, here).get("balancer") == "tcp://named:1"
    assert Settings.load(environ | {"DWS_CONFIG": ""}, here).get("balancer") == "tcp://127.0.0.1:5600"
    with pytest.raises(errors.ConfigError, match=r"cannot read .*gone"):
        Settings.load({"DWS_CONFIG": str(tmp_path / "gone")}, here)


@pytest.mark.parametrize(
    ("text", "count"),
    [("0", 0), ("123", 123), ("1k", 1024), ("2KiB", 2048), ("1.5 MiB", 3 << 19), ("10GiB", 10 << 30),
     ("10GB", 10**10), ("1t", 1 << 40), ("7B", 7)],
)  # fmt: skip
def test_parse_size_accepts_binary_and_decimal_units(text: str, count: int) -> None:
    assert parse_size(text) == count


@pytest.mark.parametrize("text", ["", "GiB", "-1", "1 GiB more", "1e3", "0x10", "1XB"])
def test_parse_size_rejects_malformed_sizes(text: str) -> None:
    with pytest.raises(ValueError, match="is not a size"):
        parse_size(text)


def test_the_balancer_and_timeout_reach_the_client(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("status")
    run("-b", "tcp://group:1", "status", "--timeout", "3")
    run("-b", "tcp://group:1", "status", "-b", "tcp://command:1")
    run("--timeout", "4", "status")
    monkeypatch.setenv("DWS_BALANCER", "tcp://environment:1")
    run("status")
    assert client.connected == [
        ("tcp://127.0.0.1:5600", {}),
        ("tcp://group:1", {"timeout_s": 3.0}),
        ("tcp://command:1", {}),
        ("tcp://127.0.0.1:5600", {"timeout_s": 4.0}),
        ("tcp://environment:1", {}),
    ]


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("near_s", "40 ms", 0.04), ("near_s", "1e-05", 0.000_01), ("hot_keep_s", "10M", 600),
        ("spread_bytes_s", "8MB/s", 8_000_000), ("hot_bytes", "1GiB", 1 << 30),
    ],
)  # fmt: skip
def test_times_and_rates_may_have_units(name: str, text: str, value: float) -> None:
    assert getattr(Settings({}, {}).config({}, (f"{name}={text}",)), name) == value
    assert getattr(Settings({}, {"config": {name: text}}).config({}), name) == value


def test_place_setting_is_normalized_and_validated() -> None:
    assert Settings({}, {"place": " North / Room-2/"}).get("place") == "north/room-2"
    with pytest.raises(errors.ConfigError, match="DWS_PLACE: invalid character ',' in place 'north,south'"):
        Settings({"DWS_PLACE": "north,south"}, {}).get("place")
