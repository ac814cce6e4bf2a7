"""The tables of docs/operations/security.md, generated from the access policy.

To rewrite them, run `python -P tests/access/documented_tables.py`.
"""

import re
from math import inf
from pathlib import Path

from dws.access.policy import Action, FrontEnd, Principal, decide
from dws.access.visibility import Visibility, visibility
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import BY_ADMIN, BY_KEY, AccessKey, Bucket, Domain, Grant, LockLimits, LockSettings

PAGE = Path(__file__).resolve().parents[2] / "docs" / "operations" / "security.md"
HTTP, S3, CONSOLE = FrontEnd
PRIVATE, PUBLIC = {"public": False}, {"public": True}
GRANTS = ("read", "deploy", "objects", "write")


def config_with(*, domain="", private=(), **settings):
    """Return a configuration with the bucket `b`, and optionally with the domain b.test for a prefix."""
    config = ClusterConfig(private=private)
    config.buckets["b"] = Bucket("b", **settings)
    if domain:
        config.domains["b.test"] = Domain("b.test", domain)
    return config


def key_with(front_end=S3, **grants):
    return Principal.of_key(front_end, AccessKey("k", "ID", **grants))


#: Each row has its label, front end, action, name below /b/, and the arguments of `config_with`.
ROWS = [
    ("Read or list private files over HTTP or S3", HTTP, Action.READ, "f", PRIVATE),
    ("List or read a public bucket over S3, with a signature", S3, Action.LIST, "", PUBLIC),
    ("Read and share files and their history in the console", CONSOLE, Action.READ, "f", PRIVATE),
    ("Store and remove files and unlocked S3 versions", HTTP, Action.WRITE, "f", PUBLIC),
    ("… in a private bucket, over S3", S3, Action.WRITE, "f", PRIVATE),
    ("… a site's `_headers` and `_redirects`", HTTP, Action.WRITE, "_headers", PUBLIC),
    ("Deploy, release and roll back a site", HTTP, Action.DEPLOY, "", PUBLIC),
    ("Set and remove site passwords in the console", CONSOLE, Action.CHANGE_PASSWORD, "", PUBLIC),
    ("Create a bucket; set versioning, lifecycle, CORS and tags", S3, Action.CONFIGURE, "", {}),
    ("Make a folder public while `/` is public", S3, Action.CHANGE_VISIBILITY, "", {}),
    ("Make a private bucket public", S3, Action.CHANGE_VISIBILITY, "", PRIVATE),
    ("Make a bucket private over S3", S3, Action.MAKE_PRIVATE, "", PUBLIC),
    ("Delete an empty bucket", S3, Action.DELETE_BUCKET, "", {}),
    ("… that is private", S3, Action.DELETE_BUCKET, "", PRIVATE),
    ("… that has its own history period", S3, Action.DELETE_BUCKET, "", {"history_s": 1}),
    ("… that has its own quota", S3, Action.DELETE_BUCKET, "", {"quota_bytes": 1}),
    ("… that has a default retention", S3, Action.DELETE_BUCKET, "",
     {"object_lock": LockSettings("governance", 1)}),
    ("Turn on Object Lock", S3, Action.ENABLE_LOCK, "", {"creator": BY_KEY}),
    ("… in a bucket that an admin created", S3, Action.ENABLE_LOCK, "", {"creator": BY_ADMIN}),
    ("Set or extend a governance retention; set a legal hold", S3, Action.LOCK, "f", {}),
    ("Use compliance mode", S3, Action.LOCK_FOR_COMPLIANCE, "f", {"creator": BY_KEY}),
    ("… in a bucket that an admin created", S3, Action.LOCK_FOR_COMPLIANCE, "f", {"creator": BY_ADMIN}),
    ("… after the admin has [allowed it](../guides/object-lock.md)", S3, Action.LOCK_FOR_COMPLIANCE,
     "f", {"creator": BY_ADMIN, "lock_limits": LockLimits(True)}),
    ("Bypass governance, release a legal hold, weaken a default retention", S3, Action.UNLOCK, "f", {}),
    ("Manage buckets, domains and keys, and see the audit log, in the console", CONSOLE, Action.ADMINISTER,
     "", {}),
]  # fmt: skip


def action_rows():
    yield ["Action", *(f"`--{it}`" for it in GRANTS), "`--admin`", "Stateless", "No keys"]
    for label, front_end, action, name, settings in ROWS:
        principals = [
            *(key_with(front_end, **{grant: ("/b/",)}) for grant in GRANTS),
            key_with(front_end, admin=True),
            # The console does not accept stateless tokens.
            Principal(front_end, None if front_end is CONSOLE else Grant(("/b/",), (), inf)),
            Principal(front_end, is_keyless=True),
        ]
        yield [label, *(not decide(it, action, f"/b/{name}", config_with(**settings)) for it in principals)]


def visibility_rows():
    yield ["A file is", "When", "HTTP", "HTTP on its domain", "Unsigned S3"]
    served = {"domain": "/b/"}
    configs = [PUBLIC | served, served, PRIVATE | served, PRIVATE, PUBLIC | served | {"private": ["/b/"]}]
    assert len(configs) == len(Visibility)
    for config in (config_with(**it) for it in configs):
        found = visibility(config, "/b/f", "b.test")
        over_http, over_s3 = (not decide(Principal(it), Action.READ, "/b/f", config) for it in (HTTP, S3))
        yield [found.name.lower(), found.description, over_http, found.is_open, over_s3]


def with_tables(text):
    for head, *rows in (visibility_rows(), action_rows()):
        cells = [head, ["---"] * len(head), *rows]
        lines = (" | ".join({True: "yes", False: "–"}.get(it, it) for it in row) for row in cells)
        table = "".join(f"| {it} |\n" for it in lines)
        text, count = re.subn(rf"(?m)^\| {head[0]} \|.*\n(\|.*\n)*", table, text)
        assert count == 1
    return text


if __name__ == "__main__":
    PAGE.write_text(with_tables(PAGE.read_text("utf-8")), "utf-8")
