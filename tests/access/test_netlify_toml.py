"""A deploy translates `netlify.toml`, names what it ignores, and refuses to drop protection."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.access.basic_auth import auth_rule_for, digests_of
from dws.access.guard_files import removal_order
from dws.access.netlify_toml import NetlifyToml
from dws.access.password_lines import parsed_passwords, protected_names
from dws.access.site_rules import FILE_MAX_BYTES, RULES_MAX, Redirect, Rewrite, Rules
from dws.deploy.project import local_site, uploaded_site
from dws.deploy.rule_files import RuleChanges, check_passwords_kept, lost_section_warnings, rule_changes
from dws.errors import BadRequest, Refused
from dws.sdk.inputs.file_scan import scan_tree

HEADER = '[[headers]]\nfor = "/admin/*"\n[headers.values]\n'
PASSWORD = HEADER + 'Basic-Auth = "ann:secret"\n'
MOVED = '[[redirects]]\nfrom = "/old"\nto = "/new"\n'
DIST = '[build]\npublish = "dist"\n'


def changes(config: str | bytes, others: dict[str, bytes] | None = None) -> RuleChanges:
    data = config.encode() if isinstance(config, str) else config
    files = {"/netlify.toml": data, "/admin/index.html": b"", **(others or {})}
    return rule_changes(files, files.__getitem__)


def rules(config: str | bytes, others: dict[str, bytes] | None = None) -> Rules:
    written = changes(config, others).written
    parsed = Rules.parse(written.get("/_redirects", b""), written.get("/_headers", b""))
    assert parsed.errors == []
    return parsed


def redirect(fields: str) -> str:
    return f"redirects = [{{{fields}}}]"


@pytest.mark.parametrize(
    ("fields", "url", "exists", "outcome"),
    [
        ('from="/a", to="/b"', "/a", False, Redirect(301, "/b")),
        ('from="/a", to="/b"', "/a", True, None),
        ('origin="/a", destination="/b", status="302", force=true', "/a", True, Redirect(302, "/b")),
        ('from="*", to="index.html", status=200', "/a/b", False, Rewrite(200, "/index.html")),
        ('from="/a/*", status=200', "/a/b", False, Rewrite(200, "/a/b")),
        ('from=" /a b ", to="/ü 302!"', "/a b", False, Redirect(301, "/%C3%BC%20302!")),
        ('from="/a", to="/b/:id", query={id=":id"}', "/a?id=7", False, Redirect(301, "/b/7")),
        ('from="/a", to="/b", params={q="x &y"}', "/a?q=x+%26y", False, Redirect(301, "/b")),
        (
            'from="https://a.test/*", to="https://b.test/:splat"',
            "/c",
            False,
            Redirect(301, "https://b.test/c"),
        ),
        ('from="/a", to="/b", conditions={Language=["de"]}', "/a", False, None),
    ],
)
def test_redirects_are_translated(fields: str, url: str, exists: bool, outcome: object) -> None:
    path, _, query = url.partition("?")
    assert rules(redirect(fields)).target(path, query, page_exists=exists, origin="https://a.test") == outcome


def test_redirects_file_wins_and_headers_file_loses_as_on_netlify() -> None:
    own = {"/_redirects": "/old /own".encode("utf-16"), "/_headers": b"/admin/*\n  A: own\n  B: own"}
    merged = rules(MOVED + HEADER + "A = '''\n  one,\n  two'''\nC = ['x', 'y']", own)
    assert merged.target("/old", "", page_exists=False) == Redirect(301, "/own")
    assert merged.headers("/admin/") == [("a", "one, two"), ("b", "own"), ("c", "x, y")]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("value", ['"ann:ä,b bob:c"', '["ann:ä,b", "bob:c"]', '"""\nann:ä,b\nbob:c\n"""'])
def test_passwords_are_read_from_windows_files(encoding: str, value: str) -> None:
    data = f"{HEADER}basic-auth = {value}\n".replace("\n", "\r\n").encode(encoding)
    assert rules(data).passwords.rule_for("/admin/a").digests == digests_of("ann:ä,b bob:c")


@pytest.mark.parametrize(
    ("config", "warning"),
    [
        (MOVED + 'conditions = {Country = ["DE"]}', "('/old') is ignored: conditions are not supported"),
        (MOVED + 'sign = "secret"', "'signed' in [[redirects]] number 1"),
        (MOVED + 'force = "false"', "true or false"),
        (redirect('from="/api/*", to="https://a.test/", status=200, force=true'), "dws proxy add"),
        (redirect('from="/api/*", to="/.netlify/functions/a", status=200'), "functions do not run"),
        (HEADER + 'Set-Cookie = "secret"', "controlled by the server"),
        ('[[edge_functions]]\npath = "/geo"', "edge_functions"),
        ('[build.environment]\nROLE = "secret"\n[[plugins]]', "plugins, build.environment"),
        (MOVED.replace("[[", "[[context.staging."), "context.staging.redirects"),
    ],
)
def test_unsupported_parts_are_named(config: str, warning: str) -> None:
    [text] = changes(config).warnings
    assert warning in text and "secret" not in text


REFUSED = {
    "not valid TOML": PASSWORD[:-2],
    "invalid credentials": PASSWORD.replace("ann:", ""),
    "must be text": HEADER + "Basic-Auth = {ann = 'secret'}",
    "must be a table": '[[headers]]\nfor = "/*"\nvalues = "Basic-Auth: ann:secret"',
    "not supported there": PASSWORD.replace("[headers.values]", ""),
    "'value' in": PASSWORD.replace("values", "value"),
    "'for' must be": PASSWORD.replace("for", "path"),
    "single path": PASSWORD.replace("/*", "/*, /b/*"),
    "valid path": PASSWORD.replace("/*", "?a"),
    "instead of a URL": PASSWORD.replace("/admin", "https://a.test/admin"),
    "letter case": PASSWORD.replace("admin", "Admin"),
    "more than one letter case": PASSWORD + "[[Headers]]",
    "double brackets": PASSWORD.replace("[[headers]]", "[headers]"),
    "context.staging.headers": PASSWORD.replace("headers", "context.staging.headers"),
    "Role": MOVED + 'conditions = {Role = ["admin"]}',
    "Country": MOVED + 'status = 404\nforce = true\nconditions = {Country = ["DE"]}',
    "hides /admin/index.html": redirect('from="/admin/*", to="https://a.test", status=200, force=true'),
    "may protect /admin/index.html": '[[edge_functions]]\npath = "/admin"',
    "nested too deeply": "a = " + "[" * 5000,
    "16 parts": "a." * 100_000 + "a = 1",
    "exceeds the limit": "#" * FILE_MAX_BYTES + "\n" + PASSWORD,
    "for the folder admin": DIST.replace("dist", "admin") + PASSWORD,
}


@pytest.mark.parametrize("reason", REFUSED)
def test_protection_that_cannot_be_applied_is_refused(reason: str) -> None:
    with pytest.raises(BadRequest, match=reason) as caught:
        changes(REFUSED[reason])
    assert "secret" not in str(caught.value)


def test_deploy_refuses_role_rules_too_many_rules_and_misplaced_netlify_toml() -> None:
    for path, text, reason in [
        ("/_redirects", "/admin/* 200! Role=admin", "line 1: Role"),
        ("/_headers", "/a\n" * RULES_MAX, "exceeds 2,000 rules"),
        ("/site/netlify.toml", PASSWORD, "Move or rename"),
        ("/Netlify.toml.txt", PASSWORD, "Move or rename"),
    ]:
        with pytest.raises(BadRequest, match=reason):
            changes(PASSWORD, {path: text.encode()})
    assert not changes("", {"/_redirects": b"/jobs role=:r /jobs/:r # Role=a\n# /a 200 Role=a"}).warnings


PIECES = st.sampled_from(["\n", "\r", "\u2028", " ", "#", "!", "/admin/*", "! Basic-Auth", "a", ":", "200!"])


@given(st.lists(PIECES, max_size=6).map("".join))
def test_toml_value_cannot_inject_a_rule(text: str) -> None:
    value = json.dumps(text)
    config = f"{PASSWORD}{HEADER}X = {value}\n{value} = 'a'\n[[headers]]\nfor = {value}\n"
    config += f"[[redirects]]\nfrom = '/a'\nto = {value}\n{MOVED}query = {{{value} = {value}}}"
    made = NetlifyToml(config.encode())
    assert all(line.isprintable() for line in made.headers + made.redirects)
    parsed = Rules.parse("\n".join(made.redirects).encode(), "\n".join(made.headers).encode())
    assert parsed.passwords.rule_for("/admin/a").digests == digests_of("ann:secret")
    assert not parsed.has_forced and not parsed.errors


def test_second_translation_replaces_the_first() -> None:
    first = changes(MOVED + PASSWORD, {"/_redirects": b"/a /b"}).written
    saved = {path: data.replace(b"\n", b"\r\n").rstrip() for path, data in first.items()}
    assert changes(MOVED + PASSWORD, saved).written == first
    emptied = rules("", first | {"/_redirects": first["/_redirects"] + b"/c /d"})
    assert [it for it in ("/a", "/old", "/c") if emptied.target(it, "", page_exists=False)] == ["/a", "/c"]
    assert emptied.passwords.rule_for("/admin/") is None


def write_project(root: Path, config: str, *paths: str) -> None:
    for path in ("netlify.toml", "package.json", "index.html", *paths):
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(config)


def scanned(directory: Path, *exclude: str) -> tuple[list[str], str]:
    told: list[str] = []
    plan = local_site("", directory, told.append, exclude=exclude, follow_links=False, include_hidden=False)
    return [file.name for file in plan], "\n".join(told)


@pytest.mark.parametrize(
    ("build", "folder"),
    [
        ('publish = "./dist/"', "dist"),
        ('Publish = "/dist"', "dist"),
        ('base = "web"\npublish = "dist"', "web/dist"),
        ('base = "web"\npublish = "dist"', "dist"),
    ],
)
def test_project_and_its_built_folder_give_the_same_site(tmp_path: Path, build: str, folder: str) -> None:
    write_project(tmp_path, f"[build]\n{build}", f"{folder}/a.html")
    uploaded = [file.name for file in uploaded_site("", scan_tree(tmp_path), print)]
    assert scanned(tmp_path)[0] == scanned(tmp_path / folder)[0] == uploaded == ["/a.html", "/netlify.toml"]


def test_excludes_apply_within_a_whole_project(tmp_path: Path) -> None:
    write_project(tmp_path, DIST, "dist/a", "dist/drafts/b")
    assert scanned(tmp_path, "/dist/drafts")[0] == ["/a", "/netlify.toml"]


def test_project_that_is_not_built_is_refused(tmp_path: Path) -> None:
    write_project(tmp_path, DIST)
    with pytest.raises(BadRequest, match="Build the site first"):
        scanned(tmp_path)


def test_rules_for_another_folder_are_not_applied(tmp_path: Path) -> None:
    write_project(tmp_path, DIST + PASSWORD, "other/a", "repository/.git/HEAD", "repository/dist/a")
    with pytest.raises(BadRequest, match="is for the folder dist"):
        scanned(tmp_path / "other")
    assert (
        scanned(tmp_path / "other", "netlify.toml") == scanned(tmp_path / "repository/dist") == (["/a"], "")
    )


def test_rule_files_of_other_hosts_cause_a_warning(tmp_path: Path) -> None:
    write_project(
        tmp_path, "", "dist/a", "dist/admin/.htaccess", "vercel.json", "netlify/edge-functions/a.ts"
    )
    told = [scanned(tmp_path / "dist")[1].splitlines()[-1]]
    uploaded_site("", scan_tree(tmp_path), told.append)
    for name in ("admin/.htaccess", "vercel.json", "edge-functions", "does not apply"):
        assert [name in text for text in told] == [True, True]


def test_password_from_netlify_toml_can_be_moved_or_removed_but_not_forgotten():
    old, own = changes(PASSWORD).written["/_headers"], b"/admin/*\n  Basic-Auth: ann:one\n"
    for new in (own, own.replace(b"/admin", b""), changes("").written["/_headers"]):
        check_passwords_kept(old, new)
    check_passwords_kept(own, b"")
    for new in (b"", own.replace(b"admin", b"other")):
        with pytest.raises(Refused, match="password for /admin"):
            check_passwords_kept(old, new)


@pytest.mark.parametrize("path", ["/*", "/", "/*.pdf", "/:page"])
def test_password_at_the_root_cannot_be_forgotten(path: str):
    old = changes(PASSWORD.replace("/admin/*", path)).written["/_headers"]
    with pytest.raises(Refused, match="password for / comes"):
        check_passwords_kept(old, b"")


def test_deploy_without_netlify_toml_warns_of_its_lost_redirects():
    old = changes(MOVED).written
    [warning] = lost_section_warnings(3, old, {"/_headers": b""})
    assert "had rules from netlify.toml" in warning
    assert not lost_section_warnings(3, old, changes("").written)


@pytest.mark.parametrize(
    ("config", "protected"),
    [
        (MOVED, []),
        (PASSWORD, ["/a/admin/x"]),
        (DIST + PASSWORD, ["/a/admin/x", "/a/dist/admin/x"]),
        (MOVED + 'conditions = {Role = ["staff"]}', ["/a/x", "/a/admin/x", "/a/dist/admin/x"]),
    ],
)
def test_put_finds_the_files_that_netlify_toml_may_protect(config, protected):
    names = ["/a/netlify.toml", "/a/x", "/a/admin/x", "/a/dist/admin/x"]
    assert protected_names(NetlifyToml(config.encode()), "/a", names) == protected


@pytest.mark.parametrize(
    ("config", "statuses"),
    [
        (MOVED, [200, 200, 200]),
        ("not TOML\n# Basic-Auth = 'a:b'", [200, 200, 200]),
        (PASSWORD, [200, 401, 200]),
        (DIST + PASSWORD.replace("admin", "Admin"), [200, 401, 401]),
        (PASSWORD[:-2], [403, 403, 403]),
        (PASSWORD.replace("ann:", ""), [403, 403, 403]),
    ],
)
def test_stored_netlify_toml_applies_its_password_or_blocks_its_folder(config, statuses):
    auth = parsed_passwords({"/a/netlify.toml": config.encode()})
    rules = (auth_rule_for(it, auth) for it in ("/a/x", "/a/ADMIN/x", "/a/dist/admin/x"))
    assert [it.refusal([]).status if it else 200 for it in rules] == statuses


@pytest.mark.parametrize(("path", "user"), [("/*", "ann"), ("/admin/*", "bob"), ("/admin/x", "bob")])
def test_headers_file_wins_over_netlify_toml_unless_its_path_is_wider(path, user):
    files = {"/netlify.toml": PASSWORD.encode(), "/_headers": f"{path}\n Basic-Auth: bob:secret".encode()}
    assert auth_rule_for("/admin/x", parsed_passwords(files)).digests == digests_of(f"{user}:secret")


def test_netlify_toml_is_removed_after_its_pages():
    assert removal_order(["/a/netlify.toml", "/a/z"]) == ["/a/z", "/a/netlify.toml"]
