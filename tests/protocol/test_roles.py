"""Each message takes a role, and a role may send what those before it may."""

from itertools import pairwise
from typing import get_args

import pytest

from dws.protocol import messages
from dws.protocol.messages import AppBeat, AppTalk, Beat, Drain, Fetch, FrontEndBeat, Hello, Remove
from dws.protocol.roles import ADMIN, ALLOWED, NODE, READ, ROLES, TAKES, WRITE, admin_only_change


def test_every_request_message_has_a_required_role() -> None:
    kinds = (messages.ClientRequest, messages.ServerRequest, messages.PageRequest, messages.Job)
    requests = {each for kind in kinds for each in get_args(kind)} | {Beat, AppBeat, AppTalk, FrontEndBeat}
    assert requests == set(TAKES), "a new message gets its line in dws/protocol/roles.py"
    assert set(TAKES.values()) == set(ROLES)


def test_each_role_includes_the_permissions_of_lower_roles() -> None:
    for less, more in pairwise(ROLES):
        assert ALLOWED[less] < ALLOWED[more]
    assert ALLOWED[NODE] == set(TAKES)
    for message, first in ((Fetch, READ), (Remove, WRITE), (Drain, ADMIN), (Hello, NODE)):
        assert [role for role in ROLES if message in ALLOWED[role]] == list(ROLES[ROLES.index(first) :])


@pytest.mark.parametrize(
    ("name", "condition", "needs_admin"),
    [
        ("/shop/index.html", messages.ANY, False),
        ("/_dws/config/backup/key", messages.ANY, True),
        ("/_dws/config/backup/key", messages.ABSENT, True),
        ("/_dws/audit/entry", messages.ANY, True),
        ("/_dws/audit/entry", messages.ABSENT, False),
    ],
)
def test_only_admins_upload_records_or_replace_audit_entries(name, condition, needs_admin):
    request = messages.Reserve(bytes(16), 1, [messages.PutPage(name, 1, b"", condition)], 2, 30.0)
    assert bool(admin_only_change(request)) == needs_admin
