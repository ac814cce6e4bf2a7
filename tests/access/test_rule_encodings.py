"""A new rule file must be text. In a stored one, an invalid byte affects only its own line."""

import pytest

import dws
from dws.access.netlify_toml import password_headers
from dws.access.site_rules import Redirect, Rules
from dws.doctor.rules.sites import Sites, rule_file_findings
from dws.primitives.pasted import checked_text
from tests.access.test_basic_auth import basic

PASSWORD = "\n  Basic-Auth: ann:secret\n"


def status(headers: bytes, path: str, *authorization: str) -> int:
    rule = Rules.parse(headers=headers).passwords.rule_for(path)
    refusal = rule and rule.refusal(authorization)
    return refusal.status if refusal else 200


@pytest.mark.parametrize(
    ("data", "line"),
    [
        (b"\xe9", 1),
        (b"a\r\nb\rcaf\xe9\n", 3),
        (b"\xef\xbb\xbfa\n\xe9", 2),
        ("a\nb".encode("utf-16") + b"\x00", 2),
        ("a\nb".encode("utf-16-le"), 1),
        ("a".encode("utf-32"), 1),
    ],
)
def test_error_names_the_file_the_line_and_the_remedy(data, line):
    with pytest.raises(ValueError, match=f"^x.txt, line {line}: .*save the file"):
        checked_text(data, "x.txt")


def test_stray_byte_in_a_comment_leaves_all_rules_in_force_and_doctor_names_it():
    headers = f"/členové/*{PASSWORD}".encode() + b"\xa0# caf\xe9\n  Basic-Auth: bob:two\n"
    assert (status(headers, "/členové/a"), status(headers, "/a")) == (401, 200)
    assert status(headers, "/členové/a", basic("bob:two")) == 200
    [finding] = rule_file_findings("/_headers", "/_headers", headers, Sites({""}))
    assert "line 3: this is not UTF-8 text" in finding.text


@pytest.mark.parametrize(
    ("pattern", "encoding", "page"),
    [
        ("/členové/*", "cp1250", "/členové/list.csv"),
        ("/büro/*", "cp1252", "/bu\u0308ro/a"),
        ("/a/表/*", "shift_jis", "/a/表/b"),
        ("/members/* \xa0", "cp1252", "/members/a"),
        ("\xa0/members/*", "cp1252", "/members/a"),
    ],
)
def test_password_for_an_unreadable_path_blocks_only_what_it_may_mean(pattern, encoding, page):
    headers = f"{pattern}{PASSWORD}/*\n  Basic-Auth: all:known\n".encode(encoding)
    assert status(headers, page, basic("all:known")) == 403
    assert status(headers, "/index.html", basic("all:known")) == 200


def test_unreadable_password_blocks_its_path_and_an_unreadable_exemption_opens_nothing():
    headers = "/a/*\n  Basic-Auth: ann:ä\n/b/*\n  Basic-Auth: b:c\n/b/ö/*\n  ! Basic-Auth\n".encode("cp1252")
    assert [status(headers, it, basic("ann:\ufffd")) for it in ("/a/x", "/b/x/y", "/c")] == [403, 401, 200]


@pytest.mark.parametrize(("path", "users"), [("/büro/*", "ann:secret"), ("/b*", "ann:ä")])
def test_stray_byte_in_a_stored_netlify_toml_blocks_only_the_path_of_its_password(path, users):
    rule = '[[headers]]\nfor = "{}"\nvalues = {{ Basic-Auth = "{}" }}\n'.format
    headers = password_headers((rule(path, users) + rule("/team/*", "bob:two")).encode("cp1252"))
    assert [status(headers, it) for it in ("/büro/a", "/team/a", "/index.html")] == [403, 401, 200]


@pytest.mark.parametrize(("rule", "name"), [("/é/*", "/e\u0301/a"), ("/e\u0301/*", "/é/a")])
def test_password_covers_both_unicode_forms_of_a_name(rule, name):
    assert status(f"{rule}{PASSWORD}".encode(), name) == 401


@pytest.mark.parametrize(
    "line",
    ["/büro/* /404.html 404!", "/büro/* /login 302!", "/büro/*\xa0/404.html\xa0404!", "/:a/xü /x 403!"],
)
def test_unreadable_redirect_that_turns_visitors_away_fails_closed(line):
    rules = Rules.parse(f"{line}\n/old /new # café\n".encode("cp1252"))
    assert rules.target("/büro/xü", "", page_exists=True).status == 403
    assert rules.target("/old", "", page_exists=False) == Redirect(301, "/new")


def test_other_unreadable_redirects_are_skipped():
    rules = Rules.parse("/büro/* /office/:splat 301!\n/straße /street\n".encode("cp1252"))
    assert [rules.target(it, "", page_exists=False) for it in ("/büro/a", "/straße")] == [None, None]
    assert [it.partition(":")[0] for it in rules.errors] == ["_redirects, line 1", "_redirects, line 2"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["_headers", "_redirects", "netlify.toml"])
def test_deploy_and_put_refuse_a_rule_file_that_is_not_text(shared_cluster, tmp_path, name):
    site = f"/{shared_cluster.bucket(is_site=True)}"
    (tmp_path / "index.html").touch()
    (tmp_path / name).write_bytes(b"\n# caf\xe9\n")
    with pytest.raises(dws.BadRequest, match=f"{name}, line 2: "):
        dws.Site(shared_cluster.admin, site).deploy(tmp_path)
    for command in ("deploy", "put"):
        result = shared_cluster.command(command, tmp_path, "--to", site, check=False)
        assert result.exit_code and f"{name}, line 2: " in result.stderr
    assert not list(shared_cluster.admin.list(f"{site}/"))
