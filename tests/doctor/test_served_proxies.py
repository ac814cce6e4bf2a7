"""The advice for what is left of the `dws serve proxy` of 0.8.0."""

import pytest

from dws.doctor import served_proxies as module
from dws.doctor.served_proxies import leftover_findings, served_proxies
from dws.protocol.messages import AppGroupStatus
from dws.tenancy.records import Bucket, Domain, Proxy
from tests.doctor.rules.test_cluster import status
from tests.support.app_processes import app
from tests.tenancy.test_config import config_of

SHOP = Domain("shop.test", "/shop/")
GROUPS = [AppGroupStatus("/shop/", it, "cookie:user", 1) for it in ("east", "west")]


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_FILES", tmp_path)
    monkeypatch.setattr(module, "_ENABLED", tmp_path)
    return tmp_path


def remedies(records, **fields):
    seen = status(**fields)
    return [it.next for it in leftover_findings(served_proxies(seen), config_of(*records), seen)]


@pytest.mark.parametrize(
    ("words", "records", "groups", "expected"),
    [
        ("http://a:1 --at /shop", [SHOP], [], "run `dws proxy add shop.test http://a:1`; then"),
        (
            '"--at=/shop/api --threads 9 --strip-prefix 3000"', [SHOP], [],
            "`dws proxy add shop.test/api http://localhost:3000 --strip-prefix`",
        ),
        (
            "a:1 --at /shop --group East --hash-by cookie:user", [SHOP], GROUPS,
            "`dws proxy add shop.test east=http://a:1 west=UPSTREAM --hash-by cookie:user`",
        ),
        ("a:1 --at /shop --group east", [SHOP], GROUPS, "then run `dws app-group rm /shop/ east west`"),
        ("a:1 --at /api", [SHOP], [], "`dws proxy add HOST/api http://a:1` (if /api/ is private"),
        ("a:1 --at /own", [Domain("a.test", "/"), Bucket("own", public=False)], [], "add HOST/own "),
        ("a:1 --at /", [Domain("a.test", "/")], [], "`dws domain rm a.test`, `dws proxy add a.test "),
    ],
)  # fmt: skip
def test_service_is_reported_with_the_commands_that_replace_it(files, words, records, groups, expected):
    (files / "shop.env").write_text(f"# PROXY=old --at /old\nPROXY={words}\n")
    (files / "unreadable.env").write_text("PROXY=\n")
    [remedy] = remedies(records, app_groups=groups)
    assert expected in remedy and "`systemctl disable --now dws-proxy@shop`" in remedy


def test_running_process_is_reported_and_only_has_to_stop_once_it_is_replaced():
    apps = [app(app="http://a:1"), app(app="http://dead:1", state="dead"), app(prefix="/python/")]
    [remedy] = remedies([SHOP], apps=apps)
    assert "`dws proxy add shop.test http://a:1`, with --strip-prefix if" in remedy
    assert remedies([SHOP, Proxy("shop.test")], apps=apps) == ["stop the process"]


def test_disabled_service_does_not_count_as_in_use(files):
    for name in ("off", "on"):
        (files / f"{name}.env").write_text(f"PROXY=a:1 --at /{name}\n")
    (files / "dws-proxy@on.service").symlink_to("dws-proxy@.service")
    assert [it.prefix for it in served_proxies(status()) if it.is_in_use] == ["/on/"]
