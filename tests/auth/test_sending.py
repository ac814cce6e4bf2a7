"""Credentials as people paste and save them, and the refusal of plain HTTP. Nothing connects."""

from collections import deque
from contextlib import suppress
from datetime import UTC, datetime

import pytest

import dws
from dws.auth.keys import ClientKey, ClusterKeys
from dws.auth.profiles import Login, Profiles, load_profiles, profiles_file, save_profiles
from dws.auth.sending import token_to_send
from dws.backup.encrypted.keys import RecoveryKey
from dws.backup.stores.s3_access import S3Access
from dws.cli.logins.commands import token_in
from dws.settings.resolution import Settings
from tests.support.launcher.commands import run_dws

TOKEN = "dwskey:ID:se:cret"
REMOTE, VPN = "http://remote.invalid", "http://vpn.invalid"
KEY = ClusterKeys.new(datetime.now(UTC)).client("admin", datetime.now(UTC))


@pytest.fixture(autouse=True)
def laptop(tmp_path, monkeypatch):
    def refuse(*_):
        raise dws.NotAllowed("this test does not connect")

    monkeypatch.setattr("dws.sdk.tunnel.dialing.Dialer.open", refuse)
    monkeypatch.setattr("dws.auth.sending._allowed", deque())
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    save_profiles(Profiles({"vpn": Login(VPN, TOKEN)}))


@pytest.mark.parametrize("form", [
    '"{}"', " '{}'\r\n", "“{}”", "`{}`", "\ufeff{}\u200b", 'export DWS_TOKEN="{}"', '"DWS_TOKEN={}"',
    "$env:DWS_TOKEN = '{}'", "Bearer {}",
])  # fmt: skip
def test_pasted_token_or_key_is_cleaned(form):
    text = form.format(TOKEN)
    assert Settings({"DWS_TOKEN": text}, {}).get("token") == TOKEN
    assert token_to_send("https://remote.invalid", text) == token_in(text) == TOKEN
    assert ClientKey.parse(form.format(KEY.line())) == KEY
    recovery_key = RecoveryKey.generate()
    assert RecoveryKey.parse(form.format(recovery_key.text)) == recovery_key


@pytest.mark.parametrize(("key_id", "secret"), [('"ID"', "secret"), ("ID", '"secret"')])
def test_s3_secret_loses_its_quotes_together_with_the_id(monkeypatch, key_id, secret):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key_id)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", '"secret"')
    access = S3Access.from_environment()
    assert (access.access_key_id, access.secret_access_key) == ("ID", secret)


def test_quote_at_the_end_of_a_secret_stays():
    assert token_to_send("https://remote.invalid", f"{TOKEN}'") == token_in(f"{TOKEN}'") == f"{TOKEN}'"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_saved_on_windows_open(tmp_path, encoding):
    key, toml = tmp_path / "key", tmp_path / "dws.toml"
    texts = {profiles_file(): profiles_file().read_text(), key: KEY.line(), toml: f'token = "{TOKEN}"\n'}
    for path, text in texts.items():
        path.write_text(text, encoding, newline="\r\n")
        path.chmod(0o600)
    assert load_profiles().named("vpn").token == Settings.load({}, tmp_path).get("token") == TOKEN
    assert ClientKey.load(key) == KEY


@pytest.mark.parametrize("consent", ["", "variable", "file"])
@pytest.mark.parametrize("line", ["ls --gateway", "rollback /shop --gateway", "logs --gateway", "login"])
def test_command_sends_no_token_over_plain_http_without_consent(line, consent, tmp_path):
    (toml := tmp_path / "dws.toml").write_text("allow_http = true" * (consent == "file"))
    variables = {"DWS_TOKEN": TOKEN, "DWS_CONFIG": str(toml), "DWS_ALLOW_HTTP": "1" * (consent == "variable")}
    result = run_dws(*line.split(), REMOTE, input=TOKEN, env=variables, check=False)
    assert ("does not connect" in result.output) == bool(consent) and TOKEN not in result.output
    assert (result.exit_code == 8 and "DWS_ALLOW_HTTP=1" in result.output) == (not consent)


@pytest.mark.parametrize("line", ["doctor --profile vpn", f"login {REMOTE} --allow-http"])
def test_consent_of_a_login_lasts(line):
    said = run_dws(*line.split(), input=TOKEN, check=False).output
    assert "does not connect" in said and "plain HTTP" not in said


@pytest.mark.parametrize(("url", "token", "is_refused"), [
    (REMOTE, TOKEN, True), (REMOTE, "", False), ("https://remote.invalid", TOKEN, False),
    ("http://[::1]:1", TOKEN, False), (VPN, TOKEN, False), (VPN, "another", True),
])  # fmt: skip
@pytest.mark.parametrize("use", [
    lambda url, token: dws.connect(url, token=token).close(),
    lambda url, token: dws.Site.via_gateway(url, "/shop", token),
])  # fmt: skip
def test_library_sends_no_token_over_plain_http(use, url, token, is_refused):
    with pytest.raises(dws.ConfigError, match="plain HTTP") if is_refused else suppress(dws.NotAllowed):
        use(url, token)


def test_id_and_secret_are_sent_and_compared_as_the_full_token():
    assert token_to_send("https://a.invalid", "Bearer ID:se:cret") == TOKEN
    assert Settings({"DWS_TOKEN": "ID:se:cret"}, {}).get("token") == TOKEN
