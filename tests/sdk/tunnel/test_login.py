"""`dws login` and the commands that follow it, against a real host."""

import json
import re
import secrets
import shlex
from pathlib import Path

import pytest

from dws.auth.profiles import profiles_file
from dws.settings.destination import LocalCluster
from tests.support.launcher.commands import run_dws
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def laptop(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr("dws.supervisor.local_cluster.find_local_cluster", lambda _: LocalCluster.ABSENT)
    monkeypatch.chdir(tmp_path)
    Path("site").mkdir()
    Path("site/index.html").write_text("hello")


def dws(line, code=0, **options):
    result = run_dws(*shlex.split(line), check=False, **options)
    assert result.exit_code == code, result.output
    return result.output


def sign_in(cluster, **grants):
    """Sign in with a new key, and return its name."""
    made = cluster.admin.create_access_key(f"key-{secrets.token_hex(4)}", **grants)
    words = ("login", cluster.gateway, "--profile", "prod")
    until(lambda: not run_dws(*words, input=made.token, check=False).exit_code, "the gateway knows the key")
    return made.key.name


def test_login_saves_only_a_checked_key_and_keeps_other_profiles(shared_cluster):
    url, token = shared_cluster.gateway, shared_cluster.admin_token
    dws(f"login {url}", 6, input=token + "x")
    assert "--allow-http" in dws("login http://remote.invalid", 8, input="")
    assert not profiles_file().exists()
    sign_in(shared_cluster, admin=True)
    assert profiles_file().stat().st_mode & 0o777 == 0o600
    assert "belongs to" in dws("login remote.invalid --profile prod", 2, input="")
    assert "dws profile use second" in dws(f"login {url} --profile second", input=token)
    assert [it["default"] for it in json.loads(dws("profile ls --json"))] == [True, False]
    dws("logout")
    dws("bucket ls", 2)
    dws("profile use second")
    dws("bucket ls")
    dws("logout")
    assert not profiles_file().exists()


def test_admin_login_adds_domains_and_reads_releases(shared_cluster):
    key, bucket = sign_in(shared_cluster, admin=True), shared_cluster.bucket()
    assert f"http://{bucket}.test:" in dws(f"deploy site --to /{bucket} --domain {bucket}.test")
    assert "/index.html" in dws(f"releases /{bucket} --files")
    assert key in dws(f"releases /{bucket}")
    for line in ("token --read / --for 1h", "keys show admin", "serve app shop:app --at /api"):
        assert "key file" in dws(line, 6)
    assert "does not apply" in dws("--profile prod serve balancer", 2)


def test_prompt_and_undo_command_name_the_cluster(shared_cluster, monkeypatch):
    sign_in(shared_cluster, admin=True)
    bucket = shared_cluster.bucket(history_s=3600)
    dws(f"put site --to /{bucket}")
    monkeypatch.setattr("dws.cli.prompts.has_terminal", lambda: True)
    printed = dws(f"rm -r /{bucket}/", input="y\n")
    assert f"[{shared_cluster.gateway}] " in printed and re.search("dws undo .* --profile prod", printed)


def test_deploy_key_signs_in_only_for_deploys(shared_cluster):
    bucket = shared_cluster.bucket()
    sign_in(shared_cluster, deploy=[f"/{bucket}/"])
    assert "warning" not in dws(f"deploy site --to /{bucket}")
    assert "admin" in dws("ls", 6)
    for line in (f"deploy site --to /{bucket} --domain no.test", f"releases /{bucket} --files"):
        assert "admin" in dws(line, 2)


def test_revoking_the_key_in_use_reports_success(shared_cluster):
    key = sign_in(shared_cluster, admin=True)
    printed = dws(f"access-key revoke {key}")
    assert f"revoked the access key {key}" in printed and "could not" not in printed
    until(lambda: run_dws("bucket", "ls", check=False).exit_code == 6, "the key is refused")
