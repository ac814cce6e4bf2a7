"""How a rollback keeps a site's passwords, and the checks of a release that need no cluster."""

from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dws.access.basic_auth import auth_rule_for
from dws.access.password_lines import (
    changed_passwords,
    ineffective_passwords,
    parsed_passwords,
    with_live_passwords,
)
from dws.access.site_rules import Rules
from dws.deploy.deploy import Contents, rearranged
from dws.deploy.review import edit_record, edits_among
from dws.deploy.rule_files import check_passwords_kept, joined_sections
from dws.deploy.versions import changed_guards
from dws.errors import BadName, BadRequest, NotFound, Refused
from dws.sdk.inputs.file_scan import HiddenFiles, PlannedFile

PATHS = ("/index.html", "/a.pdf", "/team/index.html", "/team/a.pdf", "/team/hr/pay.html")
#: The folder of a `_headers` file, and a pattern in it.
PLACES = [("", "/*"), ("", "/"), ("", "/team/*"), ("/team", "hr/pay"), ("/team", "/*"), ("/team", "/hr/*")]


def rule(pattern: str, password: str = "one") -> bytes:
    return f"{pattern}\n  X-Kept: {len(password)}\n  Basic-Auth: ann:{password}\n".encode()


def headers(site: str, places: list[tuple[str, str]], password: str) -> dict[str, bytes]:
    return {
        f"{site}{folder}/_headers": b"".join(rule(it, password) for at, it in places if at == folder)
        for folder, _ in places
    }


def is_changed(before: dict[str, bytes], after: dict[str, bytes], site: str = "") -> bool:
    return any(changed_passwords(before, after, [site + it for it in PATHS]))


@given(st.sampled_from(["", "/s"]), *[st.lists(st.sampled_from(PLACES), max_size=2)] * 2)
@example("", [("", "/*")], [])
@example("/s", [("", "/*")], [("/team", "/hr/*")])
def test_rollback_keeps_live_passwords_and_other_paths_keep_their_old_ones(site, live_places, old_places):
    live, old = headers(site, live_places, "current"), headers(site, old_places, "old")
    merged = old | with_live_passwords(live, old)
    for path in PATHS:
        now, then, kept = (auth_rule_for(site + path, parsed_passwords(it)) for it in (live, old, merged))
        assert kept == (now or then)
    assert b"".join(merged.values()).count(b"X-Kept") == len(old_places)


def test_old_rule_that_would_override_a_live_password_is_noticed():
    live, old = {"/_headers": rule("/*.pdf")}, {"/_headers": rule("/team/*", "old")}
    assert is_changed(live, old | with_live_passwords(live, old))


def test_kept_password_from_netlify_toml_still_cannot_be_forgotten():
    live = {"/_headers": joined_sections("", rule("/*").decode(), "")}
    with pytest.raises(Refused, match="comes from"):
        check_passwords_kept(with_live_passwords(live, {})["/_headers"], b"")


def test_password_in_a_stored_netlify_toml_is_compared_and_kept():
    toml = {"/s/netlify.toml": b'[[headers]]\nfor = "/team/*"\n[headers.values]\nBasic-Auth = "ann:toml"\n'}
    for live, old in ((toml, {}), ({"/s/_headers": rule("/team/*")}, toml)):
        assert is_changed(live, old, "/s")
        assert not is_changed(live, old | with_live_passwords(live, old), "/s")


def test_long_record_of_edits_is_shortened_and_still_covers_them():
    photos = [f"/photos/2024/{number}.jpg" for number in range(500)]
    record = edit_record([*photos, "/index.html"])
    assert record == ("/index.html", "/photos/2024/")
    assert edits_among(["/news.html", photos[7]], record) == [photos[7]]
    assert edit_record(f"/{number}" for number in range(500)) == ("/",)


def test_filter_leaves_out_hidden_files():
    files = [PlannedFile(f"/s/{it}", Path(), 0) for it in ("a.html", ".well-known/a", ".git/a")]
    hidden = HiddenFiles()
    assert (hidden.without(files, "/s"), hidden.names) == (files[:-1], ["/s/.git/"])


@pytest.mark.parametrize(
    ("rename", "error"),
    [
        ({"/a.pdf": "/index.html"}, Refused),
        ({"/team/": "/"}, Refused),
        ({"/team": "/staff"}, NotFound),
        ({"/team/": "/staff"}, BadRequest),
        ({"/a.pdf": "/.a"}, BadRequest),
        ({"/_headers": "/headers.txt"}, BadRequest),
        ({"/a.pdf": "/../a.pdf"}, (BadName, BadRequest)),
        ({"/a.pdf": "/_dws-releases/state"}, BadName),
    ],
)
def test_invalid_rename_is_refused(rename, error):
    with pytest.raises(error):
        rearranged("/s", {*PATHS, "/_headers"}, [], rename, include_hidden=False)


@pytest.mark.parametrize(
    ("name", "limit", "warns"), [("A.html", 0, True), ("a.html", 0, False), ("A.html", 1, False)]
)
def test_deploy_warns_if_lower_case_urls_will_not_work(tmp_path, monkeypatch, name, limit, warns):
    monkeypatch.setattr("dws.deploy.deploy.ANY_CASE_MAX_FILES", limit)
    (tmp_path / name).touch()
    contents = Contents("", [PlannedFile(f"/{name}", tmp_path / name, 0)])
    assert any("lower-case" in it for it in contents.warnings) == warns


@pytest.mark.parametrize(
    ("data", "advice"),
    [
        (rule("/team"), []),
        (rule("/team/"), []),
        (rule("/"), []),
        (rule("/Team/*"), ["/team/*"]),
        (rule("/*") + b"/team/*\n  ! Basic-Auth", []),
        (rule("/s/team/*"), ["/team/*"]),
        (rule("/team") + rule("/team/*"), []),
        (rule("/a.pdf") + rule("/api/*"), []),
        (b"/team\n  ! Basic-Auth", []),
    ],
)
def test_password_that_misses_its_folder_gets_the_right_path_as_advice(data: bytes, advice: list[str]):
    hazards = ineffective_passwords({"/s/_headers": data}, [f"/s{path}" for path in ("/_headers", *PATHS)])
    assert [it.remedy.split()[-1] for it in hazards] == advice


@pytest.mark.parametrize(
    ("name", "blocks"), [("Basic-Auht", True), ("Baisc-Auth", True), ("Basc-Auth", True), ("X-Auth", False)]
)
def test_mistyped_password_blocks_its_pages_and_is_not_sent(name: str, blocks: bool):
    rules = Rules.parse(headers=f"/*\n  {name}: ann:secret".encode())
    assert (bool(rules.passwords.rule_for("/a")), bool(rules.headers("/a"))) == (blocks, not blocks)


@pytest.mark.parametrize(
    ("name", "old", "new", "patterns"),
    [
        ("_headers", rule("/team/*"), rule("/team/*", "two") + b"/a\n  X-A: 1", []),
        ("_headers", rule("/team/*"), rule("/team/hr/*"), ["/s/team"]),
        ("_headers", rule("/*"), rule("/*") + b"/a\n  ! Basic-Auth", ["/s"]),
        ("_headers", rule("/*"), b"/*\n  ! Basic-Auth", ["/s"]),
        ("_headers", rule("/a") + rule("/b", ""), rule("/a") + rule("/b"), ["/s/a", "/s/b"]),
        ("_redirects", b"/a /b\n/* /404.html 404", b"", []),
        ("_redirects", b"/team/* /no 404!", b"/team/a /team/a 200!\n/team/* /no 404!", ["/s/team/*"]),
        ("_redirects", b"https://a.test/team/* /no 410!", b"", ["/s/team/*"]),
    ],
)
def test_deploy_reviews_only_the_files_whose_guards_may_end(name, old, new, patterns):
    assert list(changed_guards({f"/s/{name}": old}, {f"/s/{name}": new})) == patterns
