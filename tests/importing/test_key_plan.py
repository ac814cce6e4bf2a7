"""The decisions of an import about one key, against a model of a versioned page."""

import random
from itertools import count

import pytest
from msgspec.structs import replace

from dws.importing import key_plan
from dws.importing.key_plan import (
    AppliedRule,
    Drop,
    Loss,
    Verb,
    Wanted,
    explains,
    id_of,
    notes_after,
    notes_before,
    plan_key,
)
from dws.importing.ledger import NOTHING, STAMP, Ledger, Stamp, hash_of
from dws.importing.objects import is_wipe
from dws.importing.source_documents import SourceVersion
from dws.protocol.extras import TAGS, pack_extra, with_tags
from dws.protocol.messages import ObjectLock, PageVersion, Record, Revision
from dws.tenancy.records import LifecycleRule

NAME, ORIGIN, HOLD = "/bucket/key", hash_of("source"), ObjectLock(legal_hold=True)


def source(text):
    """Parse versions such as `a -m b#`: `-` is a delete marker, `#` a tag, `!` a hold and `?` unreadable."""
    wanted = []
    for word in text.split():
        version = SourceVersion("key", word.rstrip("#!?"), 1.0, is_delete_marker=word[0] == "-")
        lock = HOLD if "!" in word else ObjectLock()
        wanted.append(Wanted(id_of(version), version, "a=b" * ("#" in word), lock, "?" in word))
    return wanted


class Page:
    def __init__(self):
        self.listed, self.ledger, self.numbers, self.downloads = [], Ledger(), count(1), 0

    def __str__(self):
        return " ".join(
            it.record.content_type + "#" * (TAGS in it.record.extra) + "!" * (it.revision.lock == HOLD)
            if it.record else "-"
            for it in self.listed
        )  # fmt: skip

    def add(self, content="", extra=b"", lock=None):
        number = next(self.numbers)
        record = Record(NAME, number, b"", 0, b"", b"", content, 0.0, 0, 0, 0, extra) if content else None
        self.listed.append(PageVersion(NAME, Revision(number, lock=lock), record, 0, False))
        return number

    def plan(self, text, origin=ORIGIN):
        return plan_key(NAME, source(text), self.listed, self.ledger, {origin})

    def run(self, text, writes=1000, origin=ORIGIN):
        """Import, and be killed after a number of writes to the page or the ledger."""
        for _ in zip(range(writes), self.steps(self.plan(text, origin)), strict=False):
            pass
        return self

    def steps(self, plan):
        yield self.ledger.update(plan.notes)
        for change in plan.changes:
            yield self.ledger.update(notes_before(NAME, change))
            yield (number := self.apply(change))
            yield self.ledger.update(notes_after(NAME, change, number))

    def apply(self, change):
        if isinstance(change, Drop):
            self.listed = [it for it in self.listed if it not in [each.page for each in change.held]]
            return 0
        verb, wanted, held = change
        if verb is Verb.MARK:
            return self.add()
        if verb is Verb.STORE:
            self.downloads += 1
            extra = pack_extra({STAMP: Stamp(ORIGIN, wanted.id, wanted.labels).text(NAME)})
            self.add(wanted.source.version_id, with_tags(extra, wanted.tags), wanted.lock)
        elif verb is Verb.RESTORE:
            self.listed.sort(key=lambda it: it is held.page)
        elif verb is Verb.TAG:
            tag(held.page, wanted.tags)
        else:
            held.page.revision = replace(held.page.revision, lock=wanted.lock)
        return 0


def tag(page, tags="by=application"):
    page.record.packed_extra = with_tags(page.record.packed_extra, tags)


@pytest.mark.parametrize(
    ("first", "second", "result", "downloads"),
    [
        ("", "a -m -n b", "a - - b", 2),
        ("a b", "a# b!", "a# b!", 2),
        ("a b -m", "a", "a", 2),
        ("a b", "", "", 2),
        ("", "a b?", "a -", 1),
        ("a b?", "a b", "a b", 2),
        ("a? -m b", "a -m b", "a - b", 2),
        ("a", "b?", "a", 1),
        ("a#!", "a?", "a#!", 1),
        (" ".join(map(str, range(250))), "0", "0", 250),
    ],
    ids=lambda it: str(it)[:12],
)
def test_second_run_makes_only_the_changes(first, second, result, downloads):
    page = Page().run(first).run(second)
    assert (str(page), page.downloads, page.plan(second).changes) == (result, downloads, [])


MOVED = pack_extra({STAMP: Stamp(ORIGIN, hash_of("x"), NOTHING).text("/bucket/other")})


@pytest.mark.parametrize("later", ["a b", "a b c", "a b#", ""])
@pytest.mark.parametrize(
    ("change", "conflict"),
    [
        (lambda it: it.add("own"), key_plan.WRITTEN),
        (lambda it: it.add("moved", MOVED), key_plan.WRITTEN),
        (lambda it: it.add("a", it.listed[0].record.packed_extra), key_plan.WRITTEN),
        (lambda it: it.add(), key_plan.DELETED),
        (lambda it: it.listed.pop(), key_plan.DELETED),
        (lambda it: it.listed.clear(), key_plan.DELETED),
        (lambda it: it.listed.reverse(), key_plan.DELETED),
        (lambda it: tag(it.listed[0]), key_plan.RELABELLED),
    ],
)
def test_key_that_was_changed_in_dws_is_kept_and_named(change, conflict, later):
    change(page := Page().run("a b"))
    assert (page.plan(later).changes, page.plan(later).conflict) == ([], conflict if later else "")


def test_old_version_that_was_deleted_in_dws_stays_deleted_while_new_ones_arrive():
    page = Page().run("a b")
    del page.listed[0]
    assert (page.plan("a b c").conflict, str(page.run("a b c"))) == (key_plan.VERSION_DELETED, "b c")


@pytest.mark.parametrize("later", ["", "c"])
def test_another_source_neither_replaces_nor_removes(later):
    assert str(Page().run("a").run(later, origin=hash_of("other"))) == "a"


@pytest.mark.parametrize(("later", "origin"), [("", ORIGIN), ("c?", ORIGIN), ("c", hash_of("other"))])
def test_old_version_left_by_a_kill_is_covered_if_the_key_cannot_be_finished(later, origin):
    assert str(Page().run("a b", writes=3).run(later, origin=origin)) == "a -"


@pytest.mark.parametrize("seed", range(4))
def test_run_after_any_kills_and_changes_ends_like_the_source(seed):
    choose = random.Random(seed)
    for _ in range(150):
        page, words, numbers = Page(), [], count()
        for _ in range(5):
            words = [it for it in words if choose.random() < 0.8]
            words += [f"{choose.choice('vv-')}{next(numbers)}" for _ in range(choose.randrange(3))]
            marked = [it if it[0] == "-" else it + choose.choice(["", "#", "!", "#!"]) for it in words]
            failing = [it + "?" * (it[0] == "v" and choose.random() < 0.2) for it in marked]
            page.run(" ".join(failing), choose.randrange(15))
        text = " ".join([*marked, "last"])
        assert str(page.run(text)).split() == ["-" if it[0] == "-" else it for it in text.split()]
        plan = page.plan(text)
        assert (plan.changes, plan.conflict, plan.notes) == ([], "", {})


@pytest.mark.parametrize(
    ("gone", "remaining", "expected"),
    [(0, 0, False), (1, 0, True), (100, 1, False), (101, 100, True), (5000, 5000, False)],
)
def test_loss_of_most_keys_counts_as_a_wipe(gone, remaining, expected):
    assert is_wipe(gone, remaining) is expected


DAY_S = 86_400


@pytest.mark.parametrize(
    ("later", "today", "rule_end_day", "is_copied"),
    [("a#", 9, 0, True), ("b", 9, 0, True), ("a", 9, 0, False), ("b", 2, 0, False), ("b", 9, 2, False)],
)
def test_loss_without_history_is_an_expiry_if_a_rule_could_be_due(later, today, rule_end_day, is_copied):
    page, rule = Page().run("a"), LifecycleRule(expire_s=3 * DAY_S, tags=(("c", "d"),))
    page.listed.clear()
    rules = [AppliedRule(rule, 1.0, rule_end_day * DAY_S)]
    expired = key_plan.find_expired(page.plan(later), [], page.ledger, rules, today * DAY_S)
    # The run is killed after its first write, and the next one knows no rule.
    page.ledger.update(plan_key(NAME, source(later), [], page.ledger, {ORIGIN}, expired).notes)
    assert str(page.run(later)) == (later if is_copied else "")


@pytest.mark.parametrize(("removal_day", "is_expiry"), [(2, False), (4, True), (7, False)])
def test_removal_before_a_rule_was_due_or_after_its_end_is_no_expiry(removal_day, is_expiry):
    rule = AppliedRule(LifecycleRule(expire_s=3 * DAY_S), 1.0, ended_at=6 * DAY_S)
    loss = Loss(Revision(1, since=1.0, until=removal_day * DAY_S, was_removed=True), None, is_marker=False)
    assert explains(rule, loss, 9 * DAY_S, was_newest=True) is is_expiry
