"""Real nodes that record, and their recordings played back: every effect, in another process."""

import random
from pathlib import Path

import pytest

from dws.errors import NotFound
from dws.sim.incident import Player, ReplayResult
from tests.cluster.actions import kill_node
from tests.support.launcher.commands import finish, run_dws, spawn_dws
from tests.support.launcher.launch import SupervisedCluster, launch

#: Reports of state come sooner, and a server is dead soon enough for copies to be made elsewhere.
SETTINGS = {
    "policy": "two-choices",
    "down_dead_s": 1,
    "dead_s": 4,
    "garbage_s": 1,
    "period_s": 2,
    "probe_s": 0.5,
}


def replayed(path: Path) -> ReplayResult:
    with path.open("rb") as file:
        player = Player(file.read)
        for _ in player:
            pass
    return player.verdict


def work(cluster: SupervisedCluster, rng: random.Random) -> None:
    """Puts small and large, reads, questions, a kill in the middle, an rm."""
    large = rng.randbytes(3 << 20)
    with cluster.client() as client:
        client.put({f"/page-{number}": rng.randbytes(2_000) for number in range(40)})
        client.put({"/large": large})
        assert client.get("/large") == large
        client.get_many([f"/page-{number}" for number in range(40)])
        client.status()
        client.why("/large")
        incarnation = cluster.servers()["web-2"].incarnation
        kill_node(cluster, "web-2")
        # While one of three is down, two copies can still be made.
        client.put({"/meanwhile": rng.randbytes(300_000)})
        cluster.wait_servers(lambda known: known["web-2"].incarnation != incarnation, "web-2 has restarted")
        cluster.wait_endpoints()
        for number in range(40):
            client.get(f"/page-{number}")
        client.put({"/page-0": b"again"})
        client.remove(["/large"])
        with pytest.raises(NotFound):
            client.get("/large")
        client.status()


@pytest.mark.slow
def test_node_recordings_replay_exactly_and_tampering_is_detected(tmp_path: Path, seed: int) -> None:
    records = tmp_path / "records"
    with launch(
        tmp_path / "data", "--record", records, layout=SupervisedCluster, webservers=3, **SETTINGS
    ) as cluster:
        work(cluster, random.Random(seed))
    made = sorted(path.name for path in records.iterdir())
    assert made == ["balancer-1.rec", "web-1-1.rec", "web-2-1.rec", "web-2-2.rec", "web-3-1.rec"]
    verdicts = {path.name: replayed(path) for path in records.iterdir()}
    assert {name: verdict.fault for name, verdict in verdicts.items()} == dict.fromkeys(made, "")
    killed = verdicts.pop("web-2-1.rec")
    assert killed.end.startswith("cut off")
    assert {verdict.end for verdict in verdicts.values()} == {"the node was stopped"}
    assert verdicts["balancer-1.rec"].effects > 60
    # A process with other hashes, so that nothing rests on the order of a set.
    words = "sim", "replay", records / "balancer-1.rec"
    assert "as recorded: " in finish(spawn_dws(*words, env={"PYTHONHASHSEED": "2"})).stdout
    _tamper(records / "balancer-1.rec")
    done = run_dws(*words, check=False)
    assert done.exit_code == 13
    assert "dws: error: event " in done.stderr


def _tamper(path: Path) -> None:
    data = bytearray(path.read_bytes())
    # In a frame's body: with another length the recording would only look cut off.
    data[-1] ^= 4
    path.write_bytes(data)
