"""`dws put` with the habits of `cp`, in a script and at a terminal."""

from pathlib import Path

import pytest

from tests.cli.fake_client import tree

PRICES, GLOB = "/shop/prices.csv", "site/css site/index.html"
MERGED, KEPT = "/a.css /index.html", "/css/a.css /index.html"
#: The arguments, the stored pages, what a script stores, and what a user stores who is asked and agrees.
CASES = [
    (f"prices.csv --to {PRICES}", PRICES, PRICES, None),
    (f"prices.csv --to {PRICES}", "", PRICES, None),
    (f"new.csv --to {PRICES}", f"{PRICES} {PRICES}/new.csv", PRICES, None),
    (f"LICENSE --as {PRICES}", PRICES, PRICES, None),
    (f"prices.csv --to {PRICES}/", PRICES, f"{PRICES}/prices.csv", None),
    (f"new.csv --to {PRICES}", f"{PRICES}/old.csv", f"{PRICES}/new.csv", None),
    ("new.csv --to /example.org", "", "/example.org/new.csv", None),
    ("new.csv --to /v1.2", "", "/v1.2/new.csv", None),
    (f"new.csv --to {PRICES}", "", "", PRICES),
    (f"LICENSE --to {PRICES}", PRICES, "", PRICES),
    ("LICENSE --to /LICENSE", "", "", "/LICENSE"),
    (GLOB, "", "", KEPT),
    (f"-r {GLOB} --with-folders", "", KEPT, None),
    ("site/css/. site/index.html", "", MERGED, None),
    (f"{GLOB} --with-folders --exclude css", "", "/index.html", None),
    (f"{GLOB} --with-folders --exclude /b.css", "", KEPT, KEPT),
    ("site --exclude scss", "", KEPT, KEPT),
]


def test_anchored_pattern_does_not_apply_inside_a_kept_folder(run, client):
    tree(Path(), "site/css/a.css", "site/index.html")
    result = run("put", *GLOB.split(), "--with-folders", "--exclude", "/a.css")
    assert result.exit_code == 8 and "matches nothing, but it resembles: css/a.css" in result.stderr
    assert not client.pages


@pytest.mark.parametrize(("arguments", "stored", "in_script", "if_agreed"), CASES)
@pytest.mark.parametrize("answer", ["", "y", "n"])
def test_put_does_what_is_meant_or_asks_or_refuses(
    run, client, monkeypatch, arguments, stored, in_script, if_agreed, answer
):
    tree(Path(), "prices.csv", "new.csv", "LICENSE", "site/css/a.css", "site/index.html")
    for name in stored.split():
        client.add(name)
    monkeypatch.setattr("dws.cli.prompts.is_interactive", lambda: bool(answer))
    result = run("put", *arguments.split(), stdin=answer.encode())
    expected = {"": in_script, "y": if_agreed, "n": ""}[answer] if if_agreed else in_script
    assert [name for put in client.puts for name in put["pages"]] == expected.split()
    has_clash = PRICES in client.pages and any(it.startswith(f"{PRICES}/") for it in client.pages)
    assert (result.exit_code == 0, bool(result.stderr)) == (bool(expected), bool(if_agreed or has_clash))


def test_delete_keeps_pages_that_a_local_path_excludes_and_warns_of_an_unmatched_pattern(run, client):
    tree(Path(), "site/a")
    client.add("/x/uploads/photo")
    result = run("put", "site", "--to", "/x", "--delete", "-y", "--exclude=site/uploads", "--exclude=logs")
    assert sorted(client.pages) == ["/x/a", "/x/uploads/photo"]
    assert result.stderr == "dws: warning: the exclude pattern 'logs' matches nothing\n"


def test_source_from_an_unquoted_exclude_pattern_is_refused(run, client):
    tree(Path(), "a.sql", "b.sql", "dist/a.sql")
    result = run("put", "dist/.", "--exclude", "a.sql", "b.sql")
    assert (result.exit_code, client.puts) == (8, []) and "meant to exclude: b.sql" in result.stderr
    assert not run("put", "a.sql", "b.sql", "--exclude", "a.sql").stderr


def test_directory_that_keeps_its_name_is_not_published_without_its_netlify_toml(run, client):
    tree(Path(), "site/index.html")
    Path("netlify.toml").write_text('[[headers]]\nfor = "/index.html"\nvalues = {Basic-Auth = "ann:secret"}')
    assert "only a deploy applies it): /site/index.html" in run("put", "site", "--with-folders").stderr
    assert not client.puts


@pytest.mark.parametrize(
    "arguments",
    ["a b --as /x", ". --as /x", "a --as /x --to /", "a --as /x/", "a --to="],
)
def test_unclear_arguments_are_refused(run, client, arguments):
    tree(Path(), "a", "b", "d/x", "d/y")
    assert (run("put", *arguments.split()).exit_code, client.puts) == (2, [])


@pytest.mark.parametrize(
    "arguments", [". --exclude d/x d/y", ". d/x", "a a --exclude b", "a {}/d", "a d --yes"]
)
def test_sources_that_may_not_be_meant_are_refused(run, client, arguments):
    tree(Path(), "a", "b", "d/x", "d/y")
    assert (run("put", *arguments.format(Path.cwd()).split()).exit_code, client.puts) == (8, [])
