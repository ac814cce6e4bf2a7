"""Proxies return from a backup with their domains and passwords, and take over no other site."""

from pathlib import Path

import pytest

from dws.protocol.names import CONFIG_PREFIX
from dws.sdk.client import Client
from dws.tenancy.records import page_of
from tests.cluster.backups.test_config_backup import back_up, client, dws_json, wipe
from tests.support.launcher.launch import NodeCluster

__all__ = ["client"]

pytestmark = pytest.mark.slow


def test_proxies_are_restored_unless_their_domain_has_changed(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    def settings() -> tuple[object, ...]:
        return [it.proxy for it in client.proxies()], client.domains(), client.passwords()

    git = client.add_proxy("git.test", [":3000"], error_page=b"<p>Soon", request_headers={"X-Key": "1"}).proxy
    client.set_password("git.test/admin", "ann", "secret")
    client.add_domain("shop.test", to="/shop", allow_public=True)
    client.add_proxy("shop.test/api", [":3001"])
    saved = settings()
    back_up(running, tmp_path)

    wipe(client, CONFIG_PREFIX, "/shop/")
    assert dws_json(running, "restore", tmp_path, "/shop/")[0] == 0
    assert settings() == ([], [], [])
    assert dws_json(running, "restore", tmp_path)[0] == 0
    assert (settings(), client.get(page_of(git))) == (saved, b"<p>Soon")

    wipe(client, CONFIG_PREFIX)
    client.add_domain("git.test", to="/blog")
    assert "the proxy git.test is not restored" in running.command("restore", tmp_path, check=False).stderr
    assert [it.name for it in client.proxies()] == ["shop.test/api"]


def test_restored_proxy_does_not_open_an_upstream_that_has_been_guarded_since(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.add_proxy("old.test", [":3000"])
    back_up(running, tmp_path)
    wipe(client, CONFIG_PREFIX)
    client.add_proxy("new.test", [":3000"])
    client.set_password("new.test/admin", "ann", "secret")
    assert "old.test/admin/*" in running.command("restore", tmp_path, check=False).stderr
    assert [it.name for it in client.proxies()] == ["new.test"]
