"""Credentials as people paste and save them, and the warning about plain HTTP. Nothing connects."""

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
REMOTE = "http://remote.invalid"
KEY = ClusterKeys.new(datetime.now(UTC)).client("admin", datetime.now(UTC))


@pytest.fixture(autouse=True)
def laptop(tmp_path, monkeypatch):
    def refuse(*_):
        raise dws.NotAllowed("this test does not connect")

    monkeypatch.setattr("dws.sdk.tunnel.dialing.Dialer.open", refuse)
    monkeypatch.setattr("dws.auth.sending._warned", deque())
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    save_profiles(Profiles({"vpn": Login(REMOTE, TOKEN)}))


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


@pytest.mark.parametrize("is_allowed", [False, True])
@pytest.mark.parametrize("line", [
    f"ls --gateway {REMOTE}", f"rollback /shop --gateway {REMOTE}", "doctor --profile vpn",
    f"login {REMOTE} --allow-http",
])  # fmt: skip
def test_command_warns_once_of_plain_http(line, is_allowed, caplog):
    variables = {"DWS_TOKEN": TOKEN, "DWS_ALLOW_HTTP": str(is_allowed)}
    said = run_dws(*line.split(), input=TOKEN, env=variables, check=False).output + caplog.text
    assert said.count("plain HTTP") == (not is_allowed) and "does not connect" in said and TOKEN not in said


@pytest.mark.parametrize(("url", "token", "count"), [
    (REMOTE, TOKEN, 1), (REMOTE, "", 0), ("https://remote.invalid", TOKEN, 0), ("http://[::1]:1", TOKEN, 0),
])  # fmt: skip
@pytest.mark.parametrize("use", [
    lambda url, token: dws.connect(url, token=token).close(),
    lambda url, token: dws.Site.via_gateway(url, "/shop", token),
])  # fmt: skip
def test_library_warns_once_of_plain_http(use, url, token, count, caplog):
    for _ in range(2):
        with suppress(dws.NotAllowed):
            use(url, token)
    assert caplog.text.count("plain HTTP") == count
