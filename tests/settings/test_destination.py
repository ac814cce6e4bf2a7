"""The rule that decides where a command goes, and the input and the file of `dws login`."""

import pytest

from dws.auth.profiles import Login, Profiles
from dws.cli.logins.commands import token_in
from dws.errors import ConfigError
from dws.settings.destination import Given, LocalCluster, choose, is_on_this_computer, read_given
from dws.settings.resolution import Settings

PROD, TEST, OTHER, LOCAL = "https://prod.test", "https://test.test", "https://x.test", "http://127.0.0.1:8080"
SAVED = Profiles({"prod": Login(PROD, "p"), "test": Login(TEST, "t")}, "prod")
ABSENT, STOPPED, RUNNING, BEHIND_GATEWAY = LocalCluster
BALANCER = ("", "")


@pytest.mark.parametrize(
    ("given", "local", "expected"),
    [
        (Given(), ABSENT, (PROD, "p")),
        (Given(), RUNNING, BALANCER),
        (Given(is_deploy=True), RUNNING, BALANCER),
        (Given(token="p"), ABSENT, (PROD, "p")),
        (Given(direct_setting="DWS_DATA", is_deploy=True), ABSENT, BALANCER),
        (Given(profile="test"), RUNNING, (TEST, "t")),
        (Given(profile="test", direct_flag="--keys"), ABSENT, BALANCER),
        (
            Given(profile_flag="test", gateway=OTHER, token="env", direct_setting="DWS_KEY"),
            RUNNING,
            (TEST, "t"),
        ),
        (Given(gateway_flag=TEST, profile="prod", direct_setting="DWS_KEYS"), RUNNING, (TEST, "t")),
        (Given(gateway_flag=OTHER, profile="prod"), ABSENT, (OTHER, "")),
        (Given(gateway=OTHER), ABSENT, (OTHER, "")),
        (Given(gateway="http://prod.test"), ABSENT, ("http://prod.test", "")),
        (Given(gateway=f"{PROD}:8443"), ABSENT, (f"{PROD}:8443", "")),
        (Given(gateway=PROD, token="env"), ABSENT, (PROD, "env")),
        (Given(gateway=PROD), RUNNING, BALANCER),
        (Given(gateway=LOCAL, is_gateway_variable=True), BEHIND_GATEWAY, BALANCER),
        (Given(gateway=LOCAL, is_gateway_variable=True), ABSENT, (LOCAL, "")),
        (Given(gateway=OTHER), RUNNING, BALANCER),
        (Given(gateway=LOCAL), ABSENT, BALANCER),
        (Given(gateway=LOCAL, token="env"), RUNNING, (LOCAL, "env")),
        (Given(gateway=OTHER, direct_setting="DWS_BALANCER", is_deploy=True), RUNNING, (OTHER, "")),
        (Given(gateway=OTHER, direct_flag="--keys", is_deploy=True), ABSENT, (OTHER, "")),
        (Given(gateway=OTHER, direct_flag="--balancer", is_deploy=True), ABSENT, BALANCER),
        (Given(gateway_flag=OTHER, direct_flag="--balancer", is_deploy=True), ABSENT, (OTHER, "")),
    ],
)
def test_options_decide_the_url_and_the_token(given, local, expected):
    assert choose(given, lambda: SAVED, lambda _: local)[:2] == expected


@pytest.mark.parametrize(
    ("given", "saved", "local", "why"),
    [
        (Given(profile_flag="prod", gateway_flag=OTHER), SAVED, ABSENT, "only one"),
        (Given(profile_flag="prod", direct_flag="--key"), SAVED, ABSENT, "only one"),
        (Given(gateway_flag=PROD, direct_flag="--balancer"), SAVED, ABSENT, "only one"),
        (Given(profile="prod", gateway=OTHER, is_deploy=True), SAVED, ABSENT, "DWS_GATEWAY"),
        (Given(profile="prod", direct_setting="DWS_KEYS"), SAVED, ABSENT, "DWS_KEYS"),
        (Given(gateway=PROD, token="env"), SAVED, RUNNING, f"--gateway {PROD}"),
        (Given(gateway=OTHER, is_gateway_variable=True), SAVED, RUNNING, "runs on this computer"),
        (Given(gateway=LOCAL, is_gateway_variable=True), SAVED, RUNNING, "runs on this computer"),
        (Given(gateway=LOCAL, is_gateway_variable=True, direct_setting="DWS_DATA"), SAVED, ABSENT, "toml"),
        (Given(token="env"), SAVED, ABSENT, "another key"),
        (Given(profile="typo"), SAVED, ABSENT, "prod, test"),
        (Given(), SAVED, STOPPED, "dws-data"),
        (Given(), SAVED.without("prod"), ABSENT, "dws profile use"),
    ],
)
def test_ambiguous_options_are_refused(given, saved, local, why):
    with pytest.raises(ConfigError, match=why):
        choose(given, lambda: saved, lambda _: local)


def test_balancer_in_the_file_does_not_take_a_command_from_dws_gateway():
    given = read_given(Settings({"DWS_GATEWAY": OTHER}, {"balancer": "tcp://127.0.0.1:1"}), {})
    with pytest.raises(ConfigError, match=f"--gateway {OTHER}"):
        choose(given, pytest.fail, pytest.fail)


def test_configured_balancer_decides_without_reading_the_logins():
    given = Given(gateway=PROD, token="env", direct_setting="DWS_BALANCER")
    assert choose(given, pytest.fail, pytest.fail)[:2] == BALANCER


def test_host_name_that_resembles_loopback_is_remote():
    hosts = ["127.0.0.1.x.test", "localhost.x.test", "[::1]", "localhost:80"]
    assert [is_on_this_computer(f"http://{it}") for it in hosts] == [False, False, True, True]


@pytest.mark.parametrize(
    "text",
    [
        " dwskey:ID:s/e+c\r\n", "'dwskey:ID:s/e+c'", "ID\ns/e+c\n", "ID:s/e+c",
        'export DWS_TOKEN="dwskey:ID:s/e+c"',
        "AWS_ACCESS_KEY_ID=ID\nAWS_SECRET_ACCESS_KEY=s/e+c", '{"id":"ID","token":"dwskey:ID:s/e+c","a":"b"}',
        "save it:\nAWS_ACCESS_KEY_ID=ID\nAWS_SECRET_ACCESS_KEY=s/e+c\nDWS_TOKEN=dwskey:ID:s/e+c\nnext",
    ],
)  # fmt: skip
def test_key_is_accepted_in_every_printed_form(text):
    assert token_in(text) == "dwskey:ID:s/e+c"


@pytest.mark.parametrize(
    "text",
    ["", "hush", "a b hush", "ID:hush…", "AWS_SECRET_ACCESS_KEY=hush", "DWS_TOKEN=a:hush\nDWS_TOKEN=b:c"],
)
def test_invalid_key_is_refused_without_being_quoted(text):
    with pytest.raises(ConfigError) as caught:
        token_in(text)
    assert "hush" not in str(caught.value)
