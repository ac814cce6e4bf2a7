"""Moves on a real cluster, through `dws mv` and the console's API."""

import json
import os
import subprocess
import time
from itertools import count
from unittest.mock import patch

import pytest

import dws
from dws.bulk.executor import execute
from dws.bulk.moves.plan import plan_move
from dws.bulk.moves.rules import Move, Option
from dws.protocol.limits import MIB
from dws.protocol.messages import Action, Step
from dws.protocol.names import OBJECTS, reservation_name
from dws.sdk.client import calls_of
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.transport.thread_runner import complete
from tests.support.launcher.cluster import new_name
from tests.web.console.api_client import NASTY, Api, deploy_body, fetch

pytestmark = pytest.mark.slow

PASSWORD = b"/*\n  Basic-Auth: ann:secret\n"
PROTECTED = {"a/_headers": PASSWORD, "a/pay": b"pay"}


class Shop:
    """A public bucket that is a site, and its customer. Paths are relative to the bucket."""

    def __init__(self, cluster):
        self.cluster, self.admin = cluster, cluster.admin
        self.name = cluster.bucket(public=True, is_site=True)
        self.folder = f"/{self.name}/"
        self.use_key(write=[self.folder], deploy=[self.folder])

    def use_key(self, **grants):
        key = self.admin.create_access_key(new_name(), **grants)
        self.api = Api(self.cluster.console, key.token)

    def put(self, files):
        self.admin.put({self.folder + path: content for path, content in files.items()})

    def files(self):
        found = self.admin.get_many([it.name for it in self.admin.list(self.folder, kinds=OBJECTS)])
        return {name.removeprefix(self.folder): content for name, content in found.items()}

    def move(self, source, target, **options):
        return self.api.send(
            "POST", "moves", source=self.folder + source, target=self.folder + target, **options
        )

    def visit(self, path, headers=None):
        return fetch(self.cluster.gateway + self.folder + path, headers=headers)

    def mv(self, source, target, *flags):
        return self.cluster.command("mv", self.folder + source, self.folder + target, *flags, check=False)

    def move_with(self, before_write, *options):
        """Move a/ to b/, and call `before_write` with the number of each put or removal."""
        calls, numbers = calls_of(self.admin).internal.sibling(ConfigCalls), count()

        def watched(write):
            def call(client, names, **options):
                if any(it.startswith(self.folder) for it in names) and client is calls:
                    before_write(next(numbers))
                return write(client, names, **options)

            return call

        move = Move(f"{self.folder}a/", f"{self.folder}b/", options)
        plan = complete(plan_move(calls, move, on_file=print))
        with patch.multiple(ConfigCalls, put=watched(ConfigCalls.put), remove=watched(ConfigCalls.remove)):
            complete(execute(calls, plan))


@pytest.fixture
def shop(shared_cluster):
    return Shop(shared_cluster)


def test_folder_moves_with_its_empty_files_markers_and_password(shop):
    files = {"_headers": PASSWORD, NASTY: b"x", "empty": b"", "sub/ ": b"", "deep/é": b"y"}
    shop.put({f"a/{path}": content for path, content in files.items()} | {"a2": b"stays"})
    assert shop.move("a/", "b/").json == {"moved": 5}
    assert shop.files() == {f"b/{path}": content for path, content in files.items()} | {"a2": b"stays"}
    assert shop.visit("b/empty").status == 401


def test_file_keeps_its_metadata(shop):
    old, expires = shop.folder + "a.txt", int(time.time()) + 9999
    shop.admin.put(
        {old: b"x"}, copies=1, content_types={old: "x/y"}, modified={old: 5.0}, expires={old: expires},
        extras={old: {"k": "v"}},
    )  # fmt: skip
    assert shop.move("a.txt", "b.html").status == 200
    [moved] = shop.admin.list(shop.folder)
    assert (moved.name, moved.copies, moved.content_type) == (f"{shop.folder}b.html", 1, "x/y")
    assert (moved.modified, moved.expires, moved.extra) == (5, expires, {"k": "v"})


def test_guessed_content_type_follows_the_new_suffix(shop):
    shop.put({"a.txt": b"x"})
    assert shop.move("a.txt", "a.html").status == 200
    reply = shop.visit("a.html")
    assert reply.body == b"x" and reply.headers["content-type"].startswith("text/html")


@pytest.mark.parametrize("size_bytes", [MIB // 3, 9 * MIB])
def test_large_files_are_not_written_again(shop, size_bytes):
    def inodes():
        command = ["find", shop.cluster.directory, "-ignore_readdir_race", "-size", f"{size_bytes}c"]
        return set(subprocess.check_output([*command, "-printf", "%i "]).split())

    shop.put({"a/1": os.urandom(size_bytes), "a/2": os.urandom(size_bytes), "a/small": b"x"})
    before = inodes()
    assert shop.move("a/", "b/").status == 200
    assert len(before) == 4 and inodes() == before


def test_outdated_precompressed_file_stays_unused(shop):
    shop.put({"a/app.js.gz": b"outdated"})
    shop.put({"a/app.js": b"current"})
    shop.move("a/", "b/")
    assert shop.visit("b/app.js", {"Accept-Encoding": "gzip"}).body == b"current"


@pytest.mark.parametrize(("files", "source", "target", "status", "text", "option"), [
    ({"a": b"1", "b": b"2"}, "a", "b", 409, "already exists", None),
    ({"a": b"1", "b": b"1"}, "a", "b", 409, "same content", "merge"),
    ({"a": b"1", "b/c": b"2"}, "a", "b", 409, "is a folder", None),
    ({"a/x": b"1", "b": b"2"}, "a/", "b/", 409, "is a file", None),
    ({"a/x": b"1", "b/y": b"2"}, "a/", "b/", 409, "already exists", "merge"),
    ({"a/w": b"1", "a/x": b"1", "b/x": b"2"}, "a/", "b/", 409, "b/x already exists", None),
    ({"a/x": b"1", "a/a/x": b"1"}, "a/", "", 409, "inside the source", None),
    ({"a/x": b"1"}, "a/", "a/b/", 400, "into itself", None),
    ({"a": b"1"}, "a", "a", 400, "already has that name", None),
    ({"a": b"1"}, "a", "b/", 400, "both be files", None),
    ({"a": b"1"}, "a", "../other/a", 400, "'..'", None),
    ({"a": b"1"}, "a", "_dws-releases/state", 400, "reserved", None),
    ({"a/" + "x" * 900: b"1"}, "a/", "b" * 900 + "/", 400, "bytes long", None),
    ({"a": b"1"}, "gone", "b", 404, "no such file", None),
    (PROTECTED, "a/pay", "pay", 409, "would lose its guard", "allow_public"),
    (PROTECTED, "a/_headers", "b/_headers", 409, "a/pay would lose its guard", "allow_public"),
    ({"_headers": b"/a" + PASSWORD, "a/pay": b"1"}, "a/", "b/", 409, "lose its guard", "allow_public"),
    ({"_headers": b"/a" + PASSWORD}, "_headers", "old.txt", 409, "would be public", "allow_public"),
], ids=lambda value: str(value)[:20])  # fmt: skip
def test_refused_move_changes_nothing(shop, files, source, target, status, text, option):
    shop.put(files)
    reply = shop.move(source, target)
    assert (reply.status, reply.json.get("option")) == (status, option) and text in reply.json["error"]
    assert shop.files() == files
    options = [option] if option else list(Option)
    assert shop.move(source, target, **dict.fromkeys(options, True)).status == (200 if option else status)


def test_move_does_not_publish_the_data_of_an_app_or_a_deployed_site(shop):
    shop.put({"app/db": b"1", "www/dump": b"2"})
    shop.admin.put({reservation_name(f"{shop.folder}app/"): b""})
    shop.api.ok("POST", "deploys", deploy_body({"/index.html": b"x"}), site=f"{shop.folder}www/")
    for source in ("app/db", "www/dump"):
        assert shop.move(source, "open").json["option"] == "allow_public"
        assert shop.move(source, f"{source}2").status == 200
    assert "is a deployed site" in shop.move("www/", "b/", allow_public=True).json["error"]


def test_move_neither_publishes_on_a_domain_nor_takes_its_folder(shop):
    shop.admin.set_bucket(shop.name, public=False)
    shop.put({"dump": b"1", "www/a": b"2"})
    shop.admin.add_domain(f"{shop.name}.test", to=f"{shop.folder}www/")
    assert shop.move("dump", "www/dump").json["option"] == "allow_public"
    assert f"{shop.name}.test" in shop.move("www/", "b/").json["error"]


def test_move_to_another_bucket_needs_its_grant_and_an_option(shop):
    other = Shop(shop.cluster)
    shop.put({"a": b"1"})
    names = {"source": f"{shop.folder}a", "target": f"{other.folder}a"}
    for customer in (shop, other):
        assert customer.api.send("POST", "moves", **names, across_buckets=True).status == 403
    shop.use_key(admin=True)
    assert shop.api.send("POST", "moves", **names).json["option"] == "across_buckets"
    shop.api.ok("POST", "moves", **names, across_buckets=True)
    assert (shop.files(), other.files()) == ({}, {"a": b"1"})


def test_objects_grant_cannot_move_or_create_a_headers_file(shop):
    shop.put(PROTECTED)
    shop.use_key(objects=[shop.folder])
    for names in (("a/", "b/"), ("a/pay", "_headers")):
        assert shop.move(*names, allow_public=True).status == 403
    assert shop.files() == PROTECTED


def test_move_that_exceeds_the_quota_does_not_begin(shop):
    shop.admin.set_bucket(shop.name, quota_bytes=7 * MIB)
    shop.put({"a/1": bytes(2 * MIB), "a/2": bytes(2 * MIB)})
    assert shop.move("a/", "b/").status == 507 and sorted(shop.files()) == ["a/1", "a/2"]
    shop.admin.set_bucket(shop.name, history_s=0)
    assert shop.move("a/", "b/").status == 200


@pytest.mark.parametrize("writes", range(4))
def test_interrupted_move_exposes_nothing_and_can_be_finished(shop, writes):
    def interrupt(number):
        if number == writes:
            raise InterruptedError

    shop.put(PROTECTED)
    with pytest.raises(InterruptedError):
        shop.move_with(interrupt)
    assert b"pay" in shop.files().values()
    assert {shop.visit("a/pay").status, shop.visit("b/pay").status} <= {401, 404}
    assert shop.move("a/", "b/", merge=True).status == 200
    assert shop.files() == {"b/_headers": PASSWORD, "b/pay": b"pay"}


@pytest.mark.parametrize(("writes", "path"), [(1, "a/pay"), (1, "b/pay"), (2, "a/pay"), (2, "a/new")])
def test_concurrent_write_is_neither_lost_nor_exposed(shop, writes, path):
    shop.put(PROTECTED)
    with pytest.raises(dws.Conflict):
        shop.move_with(lambda number: number == writes and shop.put({path: b"newer"}))
    assert shop.files()[path] == b"newer" and shop.visit(path).status == 401


@pytest.mark.parametrize("change", ["tags", "expiry"])
@pytest.mark.parametrize(("path", "has_arrived"), [("pay", False), ("_headers", False), ("pay", True)])
def test_tags_and_expiry_that_change_during_a_move_are_not_lost(shop, change, path, has_arrived):
    old, new, content = f"{shop.folder}a/{path}", f"{shop.folder}b/{path}", PROTECTED[f"a/{path}"]
    shop.put(PROTECTED)
    shop.admin.put(dict.fromkeys([old, new] if has_arrived else [old], content), keep_s=9999)
    calls = calls_of(shop.admin).internal.sibling(ConfigCalls)
    move = Move(f"{shop.folder}a/", f"{shop.folder}b/", [Option.MERGE])
    plan = complete(plan_move(calls, move, on_file=print))
    if change == "tags":
        shop.admin.revise([Step(Action.TAG, old, tags="keep=yes")])
    else:
        assert shop.admin.put({old: content}).skipped
    [changed] = shop.admin.list(old)
    with pytest.raises(dws.Conflict, match="changed during the move"):
        complete(execute(calls, plan))
    assert shop.mv("a", "b", "--merge").exit_code == 0
    [moved] = shop.admin.list(new)
    assert (moved.extra, moved.expires) == (changed.extra, changed.expires)


@pytest.mark.parametrize(("source", "target", "result"), [
    ("a/x", "y", "y"), ("a/x", "b/", "b/x"), ("a", "b", "b/x"), ("a/", "b/", "b/x"), ("a", "b/", "b/a/x"),
])  # fmt: skip
def test_mv_distinguishes_a_new_name_from_a_target_folder(shop, source, target, result):
    shop.put({"a/x": b"1"})
    assert shop.mv(source, target, "--dry-run").stdout.startswith("would move 1 file")
    assert json.loads(shop.mv(source, target, "--json").stdout)["moved"] == 1
    assert shop.files() == {result: b"1"}


def test_command_names_the_flag_that_allows_a_move(shop):
    shop.put(PROTECTED)
    assert "pass --allow-public" in shop.mv("a/pay", "pay").stderr
    assert shop.mv("a/pay", "pay", "--allow-public").exit_code == 0
