"""`dws ls`, `stat`, `rm` and `why`."""

import json
from unittest.mock import patch

import pytest
from blake3 import blake3

from dws.protocol.names import format_version
from dws.protocol.releases import blob_name, state_name
from tests.cli.fake_client import FakeClient, Run, on_a_terminal


def test_ls_lists_the_pages_within_a_prefix_as_text_and_json(run: Run, client: FakeClient) -> None:
    for name in ("/docs", "/docs/a", "/docs-old"):
        client.add(name)
    assert run("ls").stdout == "/docs\n/docs-old\n/docs/a\n"
    assert run("ls", "/docs").stdout == "/docs\n/docs/a\n"
    assert run("ls", "/docs/").stdout == "/docs/a\n"
    assert "text/plain" in run("ls", "-l").stdout
    assert [page["name"] for page in json.loads(run("ls", "/docs", "--json").stdout)] == ["/docs", "/docs/a"]
    assert json.loads(run("ls", "/none", "--json").stdout) == []


def test_ls_escapes_control_characters_in_page_names(run: Run, client: FakeClient) -> None:
    client.add("/right\u202eleft")
    assert run("ls").stdout == "/right\\u202eleft\n"
    assert json.loads(run("ls", "--json").stdout)[0]["name"] == "/right\u202eleft"


def test_stat_shows_metadata_and_holders_and_reports_missing_pages(run: Run, client: FakeClient) -> None:
    client.add("/a", b"hello")
    result = run("stat", "/a", "/gone", "--json")
    assert result.exit_code == 3
    assert "/gone" in result.stderr
    [page] = json.loads(result.stdout)
    assert page["name"] == "/a"
    assert page["copies"] == 2
    assert [holder["name"] for holder in page["holders"]] == ["web-1", "web-2", "web-3"]
    assert page["digest"] == blake3(b"hello").hexdigest()
    assert page["version"] == format_version(client.pages["/a"][0].version)
    assert "copies    2: web-1 (alive), web-2 (alive), web-3 (dead)" in run("stat", "/a").stdout
    assert len(json.loads(run("stat", "-r", "/", "--json").stdout)) == 1


def test_rm_removes_pages_and_exits_3_for_missing_pages(run: Run, client: FakeClient) -> None:
    for name in ("/a", "/b", "/docs/c", "/docs-old"):
        client.add(name)
    assert run("rm", "/a").exit_code == 0
    result = run("rm", "/b", "/gone", "--json")
    assert result.exit_code == 3
    assert json.loads(result.stdout) == {"removed": 1, "missing": ["/gone"]}
    assert run("rm", "-r", "--yes", "/docs").exit_code == 0
    assert list(client.pages) == ["/docs-old"]
    assert run("rm", "-r", "--yes", "/docs").exit_code == 3


@pytest.mark.parametrize(("answer", "left"), [("y\n", 0), ("n\n", 1), ("", 1)])
def test_recursive_rm_prompts_for_confirmation_on_a_terminal(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch, answer: str, left: int
) -> None:
    client.add("/docs/c")
    on_a_terminal(monkeypatch)
    result = run("rm", "-r", "/docs", stdin=answer.encode())
    assert "remove 1 file within /docs?" in result.stderr
    assert len(client.pages) == left
    assert result.exit_code == {"y\n": 0, "n\n": 1, "": 130}[answer]


def test_why_shows_the_chosen_server_and_the_policy(run: Run, client: FakeClient) -> None:
    client.add("/a")
    shown = run("why", "/a").stdout
    assert "web-1 would serve it (policy least-load)" in shown
    assert "chosen, suspect" in shown
    told = json.loads(run("why", "/a", "--json").stdout)
    assert told["chosen"] == "web-1"
    assert told["choices"][0]["upload_load"] is None
    assert run("why", "/gone").exit_code == 3


@pytest.mark.parametrize("page", ["/about.html", "/about/index.html"])
def test_why_names_the_page_of_a_clean_url(run: Run, client: FakeClient, page: str) -> None:
    client.add(page)
    result = run("why", "/about")
    assert result.exit_code == 3
    assert f"did you mean {page}?" in result.stderr


def test_rm_removes_hidden_pages_then_the_release_state_then_its_files(
    run: Run, client: FakeClient, monkeypatch
) -> None:
    monkeypatch.setattr("dws.bulk.edits.BATCH_MAX_PAGES", 2)
    in_order = ["/blog/secret.html", state_name("/blog"), blob_name("/blog", bytes(32))]
    for name in in_order:
        client.add(name)
    with patch.object(client, "remove", wraps=client.remove) as remove:
        assert run("rm", "-r", "--releases", "--yes", "/blog").exit_code == 0
    assert [call.args[0] for call in remove.call_args_list] == [[name] for name in in_order]


def test_large_rm_uses_full_batches_and_removes_the_headers_file_last(run: Run, client: FakeClient) -> None:
    names = sorted(f"/site/page-{number}" for number in range(2100))
    for name in ["/site/_headers", *names]:
        client.add(name)
    with patch.object(client, "remove", wraps=client.remove) as remove:
        assert "removed 2,101 files" in run("rm", "-r", "--yes", "/site").stdout
    batches = [call.args[0] for call in remove.call_args_list]
    assert batches == [names[:1000], names[1000:2000], names[2000:], ["/site/_headers"]]


@pytest.mark.parametrize("prefixes", ["/a /a/b /", "/a/b/ /a/ /a /", "/ /a /a"])
def test_overlapping_prefixes_give_each_page_once(run: Run, client: FakeClient, prefixes: str) -> None:
    names = ["/a", "/a-", "/a/b", "/a/b/c"]
    for name in names:
        client.add(name)
    pages = json.loads(run("stat", "-r", "--json", *prefixes.split()).stdout)
    assert sorted(page["name"] for page in pages) == names
