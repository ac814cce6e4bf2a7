"""Which configurations withhold files, and what becomes of the marks that the upgrade has written."""

import pytest
from msgspec.structs import replace

from dws.config.change import Change, World, removed
from dws.config.marks import marks_of, with_upgrade_marks
from dws.routing.readers import Readers
from dws.tenancy.records import AccessKey, Bucket, Domain, Rule
from dws.tenancy.records.marks import Mark
from dws.tenancy.records.withholding import UpgradeMark, Withholding
from tests.tenancy.test_config import config_of

MARK, GUARD = Rule(path="/staff", public=True), Rule(path="/staff", allow=("10.0.0.0/8",))
INTRANET, HELP = Domain("intranet.test", "/docs/", rules=(GUARD,)), Domain("help.test", "/docs/")
API, DOCS = (
    Domain("api.test", is_for_proxies=True, rules=(Rule(proxy=("a:1",)),)),
    Bucket("docs", public=True),
)
MARKED = (
    replace(HELP, rules=(MARK,)), replace(API, rules=(*API.rules, MARK)),
    replace(DOCS, public_despite_guards=("staff/",)),
)  # fmt: skip
FILE = {"mark": Mark("site")}


@pytest.mark.parametrize(("records", "name", "is_served", "is_open"), [
    ((INTRANET, HELP), "/docs/staff/a", True, True),
    ((INTRANET, HELP), "/docs/staff/a", False, False),
    ((INTRANET, HELP, Withholding()), "/docs/staff/a", True, False),
    ((DOCS,), "/docs/.env", True, True),
    ((DOCS, Withholding()), "/docs/.env", True, False),
    ((), "/docs/.env", True, False),
    ((AccessKey("ci", "ID"),), "/docs/.env", True, False),
])  # fmt: skip
def test_only_gateways_of_an_upgraded_cluster_wait_for_the_marks(records, name, is_served, is_open):
    config = config_of(*records).changed(is_served=is_served).with_private(("/other/",))
    assert Readers(config).is_open(name, is_named=False) == is_open


CASES = {
    "an unchanged domain": (HELP, FILE, True, ""),
    "an unchanged proxy": (API, FILE, True, ""),
    "an unchanged bucket": (DOCS, FILE, True, ""),
    "a policy": (Bucket("docs", public=False, public_patterns=("*.png",)), FILE, True, ""),
    "a program's rules": (HELP, {}, True, ""),
    "a command that leaves the rules": (replace(MARKED[0], hsts_s=60), {}, True, ""),
    "a file with the mark": (
        replace(HELP, rules=(replace(MARK, path="/staff/*"),)),
        FILE,
        True,
        "mark confirm",
    ),
    "a file with a wider mark": (replace(HELP, rules=(Rule(public=True),)), FILE, False, "mark rm"),
    "a guard": (replace(HELP, rules=(GUARD,)), FILE, False, "mark rm"),
    "another folder": (replace(HELP, prefix="/hr/"), FILE, False, "mark rm"),
    "another upstream": (replace(API, rules=(Rule(proxy=("b:1",)),)), FILE, False, "mark rm"),
    "a private bucket": (replace(DOCS, public=False), FILE, False, "mark rm"),
    "a removed domain": (removed(HELP, 1.0), FILE, False, "mark rm"),
    "the removal of the mark": (HELP, {"may_close": True}, False, "mark rm"),
}


@pytest.mark.parametrize(("wanted", "options", "has_mark", "logged"), CASES.values(), ids=CASES)
def test_unconfirmed_mark_stays_for_as_long_as_its_address_needs_it(wanted, options, has_mark, logged):
    notes = {address: UpgradeMark(address) for it in MARKED for address in marks_of(it)}
    config = config_of(INTRANET, *MARKED, *notes.values())
    *ended, change = with_upgrade_marks(World(config, None, 2.0), [Change.to(config, wanted, **options)])
    assert bool(marks_of(change.new).keys() & notes) == has_mark
    assert "".join(it.entry.action for it in ended if it.new.removed_at) == logged
