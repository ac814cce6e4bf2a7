"""The commands, Python and the console all refuse a setting that would publish something protected."""

import shlex
from collections.abc import Callable
from typing import NamedTuple

import pytest

import dws
from dws.cli import exits
from tests.web.console.api_client import Api

pytestmark = pytest.mark.slow

PASSWORD = b"/*\n  Basic-Auth: ann:secret\n"
KEY = b"-----BEGIN PRIVATE KEY-----\nAAAA\n"
HOME = {"index.html": b"home"}


class Change(NamedTuple):
    """One change in each front end. NAME stands for the bucket, and `request` is the console's."""

    command: str
    call: Callable
    request: tuple[str, str, dict] | None


REMOVE_USER = Change(
    "password rm /NAME ann --yes",
    lambda client, name, **consent: client.remove_password(f"/{name}", "ann", **consent),
    ("DELETE", "passwords", {"path": "/NAME/", "user": "ann"}),
)
REMOVE_PROXY = Change(
    "proxy rm NAME.test/api",
    lambda client, name, **consent: client.remove_proxy(f"{name}.test/api", **consent),
    ("DELETE", "proxies", {"name": "NAME.test/api"}),
)


def with_password(client, name):
    client.set_password(f"/{name}", "ann", "secret")


def with_proxy(client, name):
    client.add_domain(f"{name}.test", to=f"/{name}")
    client.add_proxy(f"{name}.test/api", ["localhost:9"])


#: The bucket's files, its preparation, the change, a part of the refusal, and the secret that accepts it.
HAZARDS = {
    "last user": ({}, with_password, REMOVE_USER, "would need no password", ""),
    "files behind a proxy": (HOME | {"api/a.pdf": b"a"}, with_proxy, REMOVE_PROXY, "/api/a.pdf", ""),
}  # fmt: skip


def prepared(cluster, files, prepare):
    name = cluster.bucket()
    if files:
        cluster.admin.put({f"/{name}/{path}": content for path, content in files.items()})
    if prepare:
        prepare(cluster.admin, name)
    return name


@pytest.mark.parametrize("hazard", HAZARDS)
def test_hazard_stops_every_front_end_until_it_is_accepted(shared_cluster, hazard):
    cluster, (files, prepare, change, text, secret) = shared_cluster, HAZARDS[hazard]
    name = prepared(cluster, files, prepare)
    api = Api(cluster.console, cluster.admin.create_access_key(name, admin=True).token)
    command, changes = shlex.split(change.command.replace("NAME", name)), cluster.admin.audit_log()

    with pytest.raises(dws.Unsafe, match=text) as raised:
        change.call(cluster.admin, name)
    assert raised.value.reason == ("secret" if secret else "exposure")
    refused = cluster.command(*command, check=False)
    flags = ["--allow-secret", secret] if secret else ["--allow-public"]
    assert refused.exit_code == exits.UNSAFE and text in refused.stderr and " ".join(flags) in refused.stderr
    if change.request:
        method, route, parameters = change.request
        parameters = {
            key: it.replace("NAME", name) if it is not True else it for key, it in parameters.items()
        }
        reply = api.send(method, route, **parameters)
        assert reply.status == 409 and text in reply.json["error"]
    assert cluster.admin.audit_log() == changes

    cluster.command(*command, *flags)
    assert len(cluster.admin.audit_log()) == len(changes) + 1
