"""The roster's page in a real cluster."""

from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.cli.program import program
from dws.errors import NotConfigured, WrongCluster
from dws.host.roster import Host, OpenInvitation, Roster
from dws.host.roster_store import RosterStore
from dws.protocol.names import ROSTER_PAGE
from tests.support.launcher.launch import NodeCluster, launch

pytestmark = pytest.mark.slow

FIRST = Roster(id="r", hosts=(Host(id="a", name="first-host", address="192.0.2.1"),))


def test_roster_survives_races_forgeries_and_old_copies_and_stays_out_of_backups(tmp_path):
    keys, other_keys = (ClusterKeys.new(datetime.now(UTC)) for _ in range(2))
    with launch(tmp_path / "cluster", layout=NodeCluster) as cluster, cluster.client() as client:
        with pytest.raises(NotConfigured):
            RosterStore(client, keys).read()
        agent = RosterStore(client, keys, FIRST)
        assert agent.read() == RosterStore(client, keys).read() == FIRST
        old_page = client.get(ROSTER_PAGE)

        def edit_after_a_rival(roster):
            RosterStore(client, keys).change(lambda current: replace(current, wanted_copies=3))
            return replace(roster, copies=2)

        newest = agent.change(edit_after_a_rival)
        assert (newest.generation, newest.copies, newest.wanted_copies) == (3, 2, 3)

        forged = replace(FIRST, generation=9, invitations=(OpenInvitation("digest", 1e12),))
        RosterStore(client, other_keys, forged).read()
        assert agent.read() == RosterStore(client, keys).read() == newest

        [page] = client.stat([ROSTER_PAGE])
        client.put({ROSTER_PAGE: old_page}, conditions={ROSTER_PAGE: page.record.version})
        assert agent.read() == RosterStore(client, keys).read() == newest

        with pytest.raises(WrongCluster):
            RosterStore(client, keys, replace(FIRST, id="other")).read()

        client.put({"/a": b"content"})
        done = CliRunner().invoke(program, ["-b", cluster.endpoint, "backup", str(tmp_path / "saved")])
        assert done.exit_code == 0, done.output
        assert [file.read_bytes() for file in tmp_path.glob("saved/objects/*/*")] == [b"content"]
