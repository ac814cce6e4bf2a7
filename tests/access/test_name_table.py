"""The kinds of page that each front end shows, removes and writes, in a real cluster that holds every kind.

Each row of name_table.txt is one action. An "x" marks the pages that it showed, removed or wrote.
"""

import re
from contextlib import suppress
from functools import partial
from urllib.parse import unquote

import pytest
from botocore.credentials import Credentials

import dws
from dws.filesystem import DwsFileSystem
from tests.access.tables import assert_table
from tests.support.launcher.commands import run_dws
from tests.support.launcher.launch import launch
from tests.web.console.api_client import Api, fetch, tree
from tests.web.s3.sender import Sender

pytestmark = pytest.mark.slow

PAGES = {
    "file": "/shop/data/a.txt",
    "folder": "/shop/data/ ",
    "release": "/shop/www/_dws-releases/state",
    "lock": "/shop/www/_dws-releases/next",
    "upload": "/_dws/s3/uploads/shop/1",
    "part": "/_dws/s3/parts/shop/1/00001",
    "bucket": "/_dws/s3/buckets/empty",
    "app": "/_dws/apps/app",
    "config": "/_dws/config/buckets/shop",
    "log": "/_dws/key-use/1",
}


def command(*arguments, env):
    result = run_dws(*arguments, env=env, check=False)
    if result.exit_code:
        raise dws.DwsError(result.stderr)
    return result.stdout


def walk(list_folder, folder="/"):
    """Yield all names that a front end shows, given a function that lists one folder."""
    for name in list_folder(folder):
        yield from walk(list_folder, name) if name.endswith("/") else [name]


def client_actions(client, key, directory):
    """Return the actions that show names, and those that change pages, for one client key."""
    run = partial(command, env={"DWS_BALANCER": client.balancer, "DWS_KEY": key})
    fs = DwsFileSystem(client.balancer, key=key)
    (source := directory / "source").mkdir(parents=True)
    (source / "new").touch()

    def download():
        run("get", "-r", "/", "-o", str(directory / "out"))
        return [name for name in PAGES.values() if (directory / f"out{name}").is_file()]

    def fs_folder(folder):
        return [it["name"] + "/" * (it["type"] == "directory") for it in fs.ls(folder)]

    def by_name(change):
        for name in PAGES.values():
            with suppress(dws.DwsError, OSError):
                change(name)

    prefixes = ("/", "/shop/www/_dws-releases/", "/_dws/s3/", "/_dws/apps/", "/_dws/config/")
    reads = {
        **{f"dws ls {it}": lambda it=it: run("ls", it).splitlines() for it in prefixes},
        "dws get -r /": download,
        "dws stat -r /": lambda: run("stat", "-r", "/").splitlines(),
        "fs.ls, each folder": lambda: walk(fs_folder),
        "fs.glob /**": lambda: fs.glob("/**"),
        **{f"fs.find {it}": partial(fs.find, it) for it in prefixes},
        **{f"client.list {it}": lambda it=it: [page.name for page in client.list(it)] for it in prefixes},
        "client.listing /": lambda: [page.name for page in client.listing().records],
    }
    return reads, {
        "dws rm NAME": partial(by_name, partial(run, "rm")),
        "dws rm -r /shop": partial(run, "rm", "-ry", "/shop"),
        "dws rm -r /": partial(run, "rm", "-ry", "/"),
        "dws rm -r --releases /": partial(run, "rm", "-ry", "--releases", "/"),
        "dws put --delete --to /": partial(run, "put", str(source), "--to", "/", "--delete", "--yes"),
        "fs.rm NAME": partial(by_name, fs.rm),
        "fs.rm_file NAME": partial(by_name, fs.rm_file),
        "fs.rm /shop": partial(fs.rm, "/shop", recursive=True),
        "fs.rm /": partial(fs.rm, "/", recursive=True),
        "fs.mv /shop": partial(fs.mv, "/shop", "/moved", recursive=True),
        "fs.pipe NAME": partial(by_name, lambda name: fs.pipe(name, b"new")),
        "client.remove, all listed": lambda: client.remove([page.name for page in client.list()]),
    }


def gateway_actions(cluster, made):
    console = Api(cluster.console, made.token)
    s3 = Sender(cluster.s3.removeprefix("http://"), Credentials(made.key.id, made.secret))

    def s3_names(query):
        keys = re.findall("<Key>(.*?)</Key>", s3(f"GET /shop{query}").body.decode())
        return [f"/shop/{key}" + " " * key.endswith("/") for key in keys]

    def console_folder(folder):
        found = console.ok("GET", "folder", path=folder)
        return found["folders"] + [it["name"] for it in found["files"]]

    def http_folder(folder):
        page = fetch(cluster.gateway + folder).body.decode()
        return [folder + unquote(it) for it in re.findall(r'href="\./([^.].*?)"', page)]

    reads = {
        "s3 ListObjects": partial(s3_names, ""),
        "s3 ListObjects of releases": partial(s3_names, "?prefix=www%2F_dws-releases%2F"),
        "s3 ListObjectVersions": partial(s3_names, "?versions"),
        "console, each folder": lambda: walk(console_folder),
        "http, each folder": lambda: walk(http_folder),
    }
    return reads, {"console, remove /shop/": partial(console.ok, "DELETE", "folder", path="/shop/")}


def rows_of(admin, role, reads, changes):
    contents = admin.get_many(list(PAGES.values()))

    def versions():
        return {(it.record.name, it.record.version) for it in admin.stat(contents) if it}

    for label, action in (reads | changes).items():
        before, names, outcome = versions(), set(), "ok"
        try:
            result = action()
            names = set(result if label in reads else ())
        except (dws.DwsError, OSError):
            outcome = "error"
        if changed := {name: contents[name] for name, _ in before - versions()}:
            admin.put(changed)
        yield role, label, outcome, *("x" if it in {*names, *changed} else "." for it in PAGES.values())


def test_front_end_handling_of_each_page_kind_matches_the_name_table(tmp_path):
    with launch(tmp_path / "data", "--listings") as cluster:
        admin = cluster.admin
        admin.create_bucket("shop", public=True)
        cluster.command("deploy", tree(tmp_path / "site", {"index.html": b"hello"}), "--to", "/shop/www")
        admin.put({name: b"" for kind, name in PAGES.items() if kind not in ("release", "config")})
        rows = [("key", "action", "result", *PAGES)]
        rows += rows_of(admin, "admin", *gateway_actions(cluster, admin.create_access_key("all", admin=True)))
        for role in ("read", "write"):
            key = cluster.command("keys", "show", role).stdout.strip()
            with cluster.client(key=key) as client:
                reads, changes = client_actions(client, key, tmp_path / role)
                rows += rows_of(admin, role, reads if role == "read" else {}, changes)
    assert_table("name_table.txt", rows)
