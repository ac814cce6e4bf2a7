"""Which keys and settings are attributed to an access key, also if its thief writes misleading entries."""

import pytest
from msgspec.structs import replace

from dws.access import key_changes
from dws.access.key_changes import ChangeFinder
from dws.errors import NotFound
from dws.protocol.extras import pack_extra
from dws.tenancy.audit import CLOCK_SKEW_MAX_S, AuditEntry, with_records
from dws.tenancy.records import AccessKey, Bucket, Domain, SitePassword, extra_of, page_of
from dws.tenancy.records.registry import unstored_page

OWNER, NOW = "ann@host", 1_800_000_000.0
BOB = SitePassword("/shop/", "bob", scrypt=b"hash")


class Log:
    """A configuration and its audit log, in which the owner has made the key `laptop`."""

    def __init__(self, names_records=True):
        self.config, self.entries, self.names_records = {}, [], names_records
        self.create(OWNER, "laptop")

    def write(self, by, action, target, *settings, detail="", at=NOW):
        version = len(self.entries) + 1
        entry = AuditEntry(at, by if by == OWNER else f"access key {by}", action, target, detail)
        pages = {page_of(it): extra_of(it) for it in settings}
        extra = with_records(entry.extra, pages if self.names_records else ())
        self.entries.append(self._page(entry.page(str(version)), extra, version, at))
        self.config |= {name: self._page(name, it, version, at) for name, it in pages.items()}

    def _page(self, name, extra, version, at):
        return replace(unstored_page(name, pack_extra(extra)), version=version, modified=at)

    def create(self, by, name, at=NOW, **fields):
        self.write(by, "access-key create", name, AccessKey(name, name, admin=True, **fields), at=at)

    def revoke(self, by, name):
        self.write(by, "access-key revoke", name, AccessKey(name, name, revoked_at=NOW))

    def changes(self, since=None):
        finder = ChangeFinder("laptop", self.config.values(), since)
        for entry in sorted(self.entries, key=lambda it: it.name):
            finder.add(entry)
        return finder.result()

    def commands(self):
        return [" ".join(words) for it in self.changes().settings for words in it.commands]


@pytest.fixture(params=[True, False], ids=["current", "before 0.7.0"])
def log(request):
    return Log(request.param)


def test_descendants_are_found_through_a_revoked_key_whose_name_was_reused(log):
    log.create("laptop", "first")
    log.create("first", "second")
    log.revoke("second", "first")
    log.create(OWNER, "first")
    log.create("first", "innocent")
    changes = log.changes()
    assert (list(changes.keys), changes.settings) == (["second"], [])


def test_an_earlier_key_of_the_same_name_counts_only_with_since(log):
    log.create("laptop", "old")
    log.revoke(OWNER, "laptop")
    log.create(OWNER, "laptop")
    assert not log.changes().keys and list(log.changes(since=NOW).keys) == ["old"]


def test_a_thief_cannot_end_the_trail_by_creating_the_key_again(log):
    log.create("laptop", "spare")
    log.revoke("spare", "laptop")
    log.create("spare", "laptop")
    assert list(log.changes().keys) == ["spare"]


def test_an_overwritten_key_is_found_despite_a_misleading_entry(log):
    log.create(OWNER, "ci")
    log.write("laptop", "deploy", "/shop/", AccessKey("ci", "other", admin=True))
    log.create("ci", "spare", at=NOW - CLOCK_SKEW_MAX_S)
    assert list(log.changes(since=NOW).keys) == ["ci", "spare"]


def test_a_misleading_entry_is_found_after_its_record_was_replaced():
    log = Log()
    log.write("laptop", "deploy", "/shop/", AccessKey("first", "first"), Bucket("shop", public=True))
    log.create("first", "second")
    log.revoke("second", "first")
    log.write(OWNER, "bucket set", "shop", Bucket("shop", public=True, quota_bytes=1))
    assert list(log.changes().keys) == ["second"] and "bucket show shop" in log.commands()


def test_a_key_names_its_maker_after_the_audit_log_has_expired():
    log = Log()
    log.create("laptop", "first", made_by="laptop", made_by_id="laptop")
    log.create("first", "second", made_by="first", made_by_id="first")
    log.create("laptop", "older", made_by="laptop", made_by_id="an earlier key")
    log.entries.clear()
    assert list(log.changes().keys) == ["first", "second"]


def test_a_restored_entry_counts_for_its_original_author():
    log = Log()
    log.create("desktop (unverified: access key laptop)", "spare")
    log.create("laptop-2", "innocent")
    assert list(log.changes().keys) == ["spare"]


def test_since_leaves_out_earlier_changes(log):
    log.create("laptop", "ci", at=NOW - CLOCK_SKEW_MAX_S - 1)
    log.create("ci", "other")
    assert not log.changes(since=NOW).keys


def test_each_setting_has_its_command_until_the_owner_removes_it(log):
    domain = Domain("evil.test", "/shop/")
    log.write(OWNER, "password set", "/shop/", BOB)
    log.write("laptop", "password rm", "/shop/", replace(BOB, removed_at=NOW))
    log.write("laptop", "bucket set", "shop", Bucket("shop", public=True), detail="public, history off")
    log.write("laptop", "domain add", domain.host, domain)
    expected = ["password set /shop/ bob", "bucket set shop --private --history PERIOD"]
    assert log.commands() == [*expected, "domain rm evil.test"]
    assert log.changes().settings[0].before.by == OWNER
    log.write(OWNER, "domain rm", domain.host, replace(domain, removed_at=NOW))
    assert log.commands() == expected


def test_changed_proxy_of_a_rule_is_listed_with_the_command_that_shows_it(log):
    log.write(OWNER, "domain add", "git.test", Domain("git.test", is_for_proxies=True))
    log.write("laptop", "proxy set", "git.test/api#2", Domain("git.test", is_for_proxies=True))
    assert log.commands() == ["domain show git.test"]
    assert log.changes().settings[0].entries[0].target == "git.test/api#2"


def test_a_removal_is_listed_unless_the_thief_had_added_the_record(log):
    log.write(OWNER, "domain add", "shop.test", Domain("shop.test", "/shop/"))
    for host in ("shop.test", "evil.test"):
        log.write("laptop", "domain add", host, Domain(host, "/shop/"))
        log.write("laptop", "domain rm", host, Domain(host, "/shop/", removed_at=NOW))
    for action in ("password add", "password rm"):
        log.write("laptop", action, "/shop/", replace(BOB, removed_at=NOW))
    assert log.commands() == ["domain add shop.test --to /shop/", "password set /shop/ bob"]


def test_a_removed_password_stays_listed_when_another_user_of_its_folder_changes(log):
    log.write("laptop", "password rm", "/shop/", replace(BOB, removed_at=NOW))
    for _ in range(2):
        log.write(OWNER, "password set", "/shop/", replace(BOB, user="ann"))
    assert log.commands() == ["password set /shop/ bob"]


def test_an_old_entry_without_a_record_is_still_listed():
    log = Log()
    log.write("laptop", "proxy add", "shop.test/api")
    log.write("laptop", "deploy", "/shop/")
    assert [it.description for it in log.changes().settings] == ["proxy shop.test/api"]


def test_the_result_says_when_it_may_be_incomplete(monkeypatch):
    log = Log()
    assert log.changes().is_complete
    log.write("laptop", "restore", "", *(Domain(f"{it:060}.test", "/shop/") for it in range(100)))
    assert not log.changes().is_complete and len(log.changes().settings) == 100
    monkeypatch.setattr(key_changes, "_ENTRIES_MAX", 1)
    assert not Log().changes().is_complete


def test_an_unknown_key_is_an_error():
    with pytest.raises(NotFound, match="no such access key: laptop"):
        ChangeFinder("laptop", [])
