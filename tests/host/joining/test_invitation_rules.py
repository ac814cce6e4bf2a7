"""The invitation's text, the rules of admission, and the choice of a first host's address."""

import shlex

import pytest
from msgspec.structs import replace

from dws.errors import ConfigError, NotAllowed, Refused
from dws.host.joining.admission import Invitation, admitted, choose_address, with_address, with_invitation
from dws.host.link.messages import Redeem
from dws.host.roster import Host, HostState, Roster
from patterns.address import Address

INVITATION = Invitation((Address("10.0.0.1", 5603), Address("fd00::2", 5603)), bytes(range(32)), b"s" * 16)
LINE = INVITATION.line()
FIRST = Host(id="1", name="a", address="10.0.0.1", servers=("a", "a-disk2"), state=HostState.ACTIVE)
INVITING = with_invitation(Roster(id="r", hosts=(FIRST,)), b"secret", expires_at=100, now=0)
REQUEST = Redeem(
    invitation_secret=b"secret", join_secret=b"b", name="b", may_rename=False, address="10.0.0.2", port=5600
)
JOINED = admitted(INVITING, REQUEST, 1)


@pytest.mark.parametrize("form", ["{}{}", ' "{}{}"\n', "{}\r\n  {}", "{} \\\n{}", "\u201c{}\n> {}\u201d"])
def test_pasted_invitation_is_parsed(form):
    text = form.format(LINE[:50], LINE[50:])
    assert Invitation.parse(text) == INVITATION


def test_invitation_needs_no_quoting_and_stays_out_of_representations():
    assert shlex.quote(LINE) == LINE
    assert "sss" not in repr(INVITATION) and "secret" not in repr(REQUEST)


def test_every_changed_or_truncated_invitation_is_refused_without_being_quoted():
    for at in range(len(LINE)):
        for text in {LINE[:at], *(LINE[:at] + new + LINE[at + 1 :] for new in ("", "a", "7", "é"))} - {LINE}:
            with pytest.raises(ConfigError, match="dws host invite") as refusal:
                Invitation.parse(text)
            assert LINE[10:20] not in str(refusal.value)


def test_only_the_same_host_can_repeat_a_join_and_even_after_expiry():
    assert JOINED.named("b").state is HostState.JOINING
    later = with_invitation(JOINED, b"next", expires_at=300, now=200)
    assert admitted(later, REQUEST, 201) == later
    with pytest.raises(NotAllowed, match="already used by b"):
        admitted(JOINED, replace(REQUEST, join_secret=b"other"), 2)


def test_misdated_invitation_is_refused_and_forgotten():
    roster = with_invitation(replace(INVITING, invitations=()), b"secret", expires_at=1e8 + 100, now=1e8)
    with pytest.raises(NotAllowed, match="dated in the future"):
        admitted(roster, REQUEST, 1)
    assert len(with_invitation(roster, b"next", expires_at=100, now=1).invitations) == 1


def test_active_or_removed_host_cannot_use_its_invitation_again():
    host = JOINED.named("b")
    for roster in (JOINED.without_host(host.id), JOINED.with_host(replace(host, state=HostState.ACTIVE))):
        with pytest.raises(NotAllowed, match="already used"):
            admitted(roster, REQUEST, 2)


def test_expired_invitation_is_refused_and_later_dropped():
    with pytest.raises(NotAllowed, match="expired 5 s ago"):
        admitted(INVITING, REQUEST, 105)
    assert len(with_invitation(INVITING, b"next", expires_at=200, now=105).invitations) == 1


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"invitation_secret": b"unknown"}, "expired or was cancelled"),
        ({"name": "A"}, "name A is taken.*`dws host remove a`"),
        ({"name": "a-disk2"}, "is taken"),
        ({"name": "a", "may_rename": True, "address": "10.0.0.1"}, "`dws host remove a`"),
        ({"address": "10.0.0.1", "port": 5613}, "ports 5600 to 5613"),
        ({"address": "127.0.0.2"}, "but a is at 10.0.0.1; pass --bind"),
        ({"address": "0.0.0.0"}, "cannot connect to 0.0.0.0"),
        ({"port": 65530}, "invalid port"),
    ],
)
def test_unsuitable_host_is_refused(changes, message):
    with pytest.raises(Refused, match=message):
        admitted(INVITING, replace(REQUEST, **changes), 1)


def test_taken_default_name_gets_a_number_that_a_retry_keeps():
    request = replace(REQUEST, name="a", may_rename=True)
    roster = admitted(admitted(INVITING, request, 1), request, 2)
    assert [host.name for host in roster.hosts] == ["a", "a-2"]


@pytest.mark.parametrize(
    ("interfaces", "chosen"),
    [
        ([("eth0", "93.184.216.34"), ("eth1", "10.0.0.1"), ("eth1", "fd00::1")], "10.0.0.1"),
        ([("eth0", "93.184.216.34"), ("eth0", "2a00::1"), ("docker0", "172.17.0.1")], "93.184.216.34"),
        ([("lo", "127.0.0.1"), ("eth0", "fe80::1%eth0"), ("eth0", "2a00::1")], "2a00::1"),
    ],
)
def test_first_host_chooses_a_private_address_over_a_public_address(interfaces, chosen):
    assert choose_address(interfaces) == chosen


@pytest.mark.parametrize("addresses", [["127.0.0.1"], ["10.0.0.1", "192.168.0.1"]])
def test_ambiguous_or_missing_address_requires_the_address_flag(addresses):
    with pytest.raises(ConfigError, match="--address"):
        choose_address(("eth0", address) for address in addresses)


def test_host_with_peers_or_with_bind_cannot_move():
    with pytest.raises(Refused, match="restart it with --bind"):
        with_address(INVITING, "10.0.0.9")
    with pytest.raises(Refused, match="only a lone host"):
        with_address(JOINED, "10.0.0.9")
