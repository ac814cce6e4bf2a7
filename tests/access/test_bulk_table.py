"""Who can see and abandon an unfinished change. A star marks an answer with its author or local path."""

import pytest

from dws import BulkChange
from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.doctor.bulk_records import leave_record
from tests.support.launcher.launch import launch
from tests.web.console.api_client import Api

pytestmark = pytest.mark.slow

ACCESS_KEYS = {
    **{grant: {grant: ["/shop/"]} for grant in ("read", "deploy", "objects", "write")},
    "subfolder": {"write": ["/shop/a/"]},
    "admin": {"admin": True},
}
CHANGES = [
    BulkChange("restore", tuple(prefixes.split()), ("/home/secret",), "secret@laptop")
    for prefixes in ("/shop/", "/shop/a/", "/shop/a/ /other/", "/shop-2/", "/")
]


def cell(code, answer, change):
    return f"{code}{'+id' * (change.id in answer)}{'*' * ('secret' in answer)}"


def request_rows(cluster):
    tokens = [cluster.admin.create_access_key(name, **grant).token for name, grant in ACCESS_KEYS.items()]
    yield ["request", "none", *ACCESS_KEYS]
    for change in CHANGES:
        for method, query in (("GET", {}), ("DELETE", {"id": change.id})):
            row = [f"{method} a change of {' and '.join(change.prefixes)}"]
            for token in ("", *tokens):
                leave_record(cluster.admin, change)
                reply = Api(cluster.console, token).send(method, "bulk-changes", **query)
                assert (not cluster.admin.bulk_changes()) == ((method, reply.status) == ("DELETE", 200))
                row.append(cell(reply.status, reply.body.decode(), change))
            yield row


def command_rows(cluster, change):
    keys = [cluster.command("keys", "show", role).stdout.strip() for role in CLIENT_ROLES]
    yield ["command", *CLIENT_ROLES]
    for line in ("status --json", "bulk ls", "bulk abandon ID"):
        row, words = [f"dws {line}"], line.replace("ID", change.id).split()
        for key in keys:
            leave_record(cluster.admin, change)
            result = cluster.command(*words, env={"DWS_KEY": key, "DWS_KEYS": None}, check=False)
            row.append(cell(result.exit_code, result.stdout, change))
        yield row


def test_unfinished_changes_follow_their_tables(tmp_path):
    with launch(tmp_path) as cluster:
        assert_table("bulk_requests.txt", list(request_rows(cluster)))
        assert_table("bulk_commands.txt", list(command_rows(cluster, CHANGES[0])))
