"""Every argument and setting that names a local path refuses remote locations."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from dws.cli.local_path import LocalPath
from dws.cli.program import program
from dws.errors import ConfigError
from dws.settings.declarations import DECLARATIONS, flags_for
from dws.settings.paths import parse_path, parse_path_text
from dws.settings.resolution import Settings
from loadgen.cli import cli as loadgen
from loadgen.http_requests import requests_of
from loadgen.plan import PlanError
from loadgen.traces import read_names
from tests.cli.fake_client import Run

REFUSAL = "only a local path"
PATH_WORD = re.compile(r"(?<![a-z])(file|dir|directory|folder|path)s?(?![a-z])", re.I)
#: These options of the load generator have a path within their value, and check it when they read it.
COMPOUND = {"body", "choice", "scenario"}


def parameters(command: click.Command) -> Iterator[tuple[str, click.Parameter]]:
    yield from ((f"{command.name} {parameter.opts[-1]}", parameter) for parameter in command.params)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from parameters(command.get_command(context, name))


def takes_path(parameter: click.Parameter) -> bool:
    if parameter.type is click.STRING:
        return parameter.name not in COMPOUND and bool(PATH_WORD.search(parameter.metavar or parameter.name))
    return isinstance(parameter.type, click.Path | click.File) or parameter.type.name == "Path"


@pytest.mark.parametrize("root", [program, loadgen])
def test_every_path_parameter_is_a_local_path(root: click.Command) -> None:
    types = [(name, parameter.type) for name, parameter in parameters(root) if takes_path(parameter)]
    assert len(types) > 20
    assert [name for name, kind in types if not isinstance(kind, LocalPath)] == []


def test_every_path_setting_refuses_a_url() -> None:
    for setting in DECLARATIONS:
        # DWS_KEY holds the key itself.
        if setting.usage.endswith(("FILE", "DIR", "PATH")) and setting.key != "key":
            with pytest.raises(ConfigError, match=f"{setting.variable}.*{REFUSAL}"):
                Settings({setting.variable: "s3://a/b"}, {}).get(setting.key)
    with pytest.raises(ConfigError, match=f"DWS_CONFIG.*{REFUSAL}"):
        Settings.load({"DWS_CONFIG": "s3://a/b"})


def test_paths_within_load_generator_options_refuse_a_url() -> None:
    with pytest.raises(PlanError, match=REFUSAL):
        requests_of("http://127.0.0.1/", body="@s3://a/b")
    with pytest.raises(PlanError, match=REFUSAL):
        read_names("s3://a/b")


@pytest.mark.parametrize(
    "target",
    [
        "file:///srv", "ftp://me:hunter2@nas/dws",
        "me@nas:dws", "me@nas:", "me@[::1]:dws", "nas:/srv", "b2:offsite/dws", r"D:\dws", r"\\nas\dws",
    ],
)  # fmt: skip
def test_backup_to_a_remote_location_writes_nothing(run: Run, target: str) -> None:
    result = run("backup", target)
    assert result.exit_code == 2 and REFUSAL in result.stderr and "hunter2" not in result.stderr
    assert not list(Path().iterdir())


@pytest.mark.parametrize("target", ["s3:/offsite", " S3://", "https://me:hunter2@nas/dws", "b2:offsite/dws"])
def test_backup_to_a_malformed_s3_location_shows_the_right_form(run: Run, target: str) -> None:
    result = run("backup", target)
    assert result.exit_code == 2 and "s3://BUCKET/PREFIX" in result.stderr and "hunter2" not in result.stderr
    assert not list(Path().iterdir())


def test_an_empty_path_is_not_the_current_directory(run: Run) -> None:
    assert "the path is empty" in run("backup", "").stderr


@pytest.mark.parametrize("text", ["-", "a/", "/srv/a@b:c", "logo@2x", "at-18:00", "daily@2026-12-24T18:00"])
def test_local_names_are_unchanged(text: str) -> None:
    assert parse_path_text(text, is_directory=True) == text


def test_an_escaped_name_can_be_passed_to_a_child_process() -> None:
    _, forwarded = flags_for("balancer", {"data": parse_path("./me@nas:dws")})
    assert parse_path(forwarded) == Path.cwd() / "me@nas:dws"


@pytest.mark.usefixtures("run")
def test_a_tilde_is_the_home_directory_unless_data_exists_under_that_name() -> None:
    assert parse_path("~/data") == Path.home() / "data"
    Path("~/data").mkdir(parents=True)
    assert parse_path("~/data") == Path("~/data")
