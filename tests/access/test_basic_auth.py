"""`Basic-Auth` in `_headers`: what it closes, who gets in, and that a mistake opens nothing."""

from base64 import b64encode

import pytest

from dws.access.basic_auth import auth_rule_for
from dws.access.site_rules import FILE_MAX_BYTES, LINE_MAX, LINES_MAX, RULES_MAX, Rules

LINE = "\n  Basic-Auth: ann:secret\n"


def basic(pair: str, encoding: str = "utf-8") -> str:
    return "Basic " + b64encode(pair.encode(encoding)).decode()


def status(file: str, path: str, *authorization: str) -> int:
    lock = Rules.parse(headers=file.encode()).passwords.rule_for(path)
    refusal = lock and lock.refusal(authorization)
    return refusal.status if refusal else 200


@pytest.mark.parametrize(
    ("rule", "path", "expected"),
    [
        ("/a/*", "/a", 401), ("/a/*", "/a/b/c", 401), ("/a/*", "/ab", 200), ("/a/", "/a/index.html", 401),
        ("/a", "/a/index.htm", 401), ("/a", "/a.html", 401), ("/a", "/a.html.br", 401),
        ("/*.js", "/x/a.js.gz", 401), ("/", "/index.html", 401), ("/", "/a", 401),
        ("/docs/basic-auth.html", "/a", 200),
    ],
)  # fmt: skip
def test_password_protects_every_path_that_serves_the_page(rule, path, expected):
    assert status(rule + LINE, path) == expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ([basic("ann:secret")], 200), ([basic("bob:a:b")], 200), ([basic("jö:ü")], 200),
        ([basic("jö:ü", "latin-1")], 200), ([basic("bob:secret")], 401), ([basic("")], 401),
        (["Basic é"], 401), (["Basic a"], 401), (["Bearer secret"], 401), ([basic("ann:secret")] * 2, 401),
    ],
)  # fmt: skip
def test_basic_auth_accepts_only_a_single_header_with_listed_credentials(fields, expected):
    assert status(f"/*{LINE}\tBASIC-AUTH : bob:a:b  jö:ü \r\n", "/", *fields) == expected


MISTAKES = [
    *((f"/a/*\n  {line}", 200) for line in (
        "Basic-Auth ann:secret", "Basic-Auth: secret", "Basic-Auth:", "Basic-Auth: ann: secret",
        "Basic_Auth: ann:secret", "BasicAuth: ann:secret", 'Basic-Auth = "ann:secret"',
        "Basic-Auth: bob:x\n  ann:secret", "Basic-Auth: bob\n  Basic-Auth: ann:secret",
    )),
    *((before + LINE, 403) for before in (
        "", "https://x.example/a/*", "/a/* # staff", "/b/* /a/*", "/b\n  a/*", '"/a/*"', "/a/*:",
        "/b\n/" + "a" * LINE_MAX, "/b\n" * RULES_MAX + "/a/*", "/a/*" + "\n X: 1" * LINES_MAX,
        "#" * FILE_MAX_BYTES + "\n/a/*",
    )),
    ("/b\n/a/* Basic-Auth: ann:secret", 403),
    ("/b\n" + f"/a/*{LINE}".encode("utf-16-le").decode(), 403),
]  # fmt: skip


@pytest.mark.parametrize(("file", "elsewhere"), MISTAKES, ids=range(len(MISTAKES)))
def test_malformed_rule_blocks_pages_and_does_not_leak_the_password(file, elsewhere):
    assert (status(file, "/a/x", basic("ann:secret")), status(file, "/other")) == (403, elsewhere)
    rules = Rules.parse(file.encode(), file.encode())
    assert any("blocked" in fault for fault in rules.errors)
    assert "secret" not in repr([rules.errors, rules.headers("/a/x")]).replace("\\x00", "")


def test_password_rule_with_the_deepest_path_takes_precedence():
    file = f"/a/*\n  Basic-Auth: bob:x\n/open/*\n  ! Basic-Auth\n/*{LINE}"
    assert [status(file, path, basic("ann:secret")) for path in ("/a/x", "/b")] == [401, 200]
    assert [status(file, path) for path in ("/open/x", "/b")] == [200, 401]


def test_nested_headers_file_cannot_remove_a_parent_folders_password():
    files = {"/_headers": f"/*{LINE}", "/a/_headers": "/*\n  ! Basic-Auth"}
    guard = {name: Rules.parse(headers=text.encode()).passwords for name, text in files.items()}
    assert auth_rule_for("/a/x", guard) is not None
