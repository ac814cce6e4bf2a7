"""Which addresses a balancer uses, and what it reports, for an etcd with misleading URLs or sick members."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from dws.errors import Unreachable
from dws.stores.etcd.connection import MemberLink, Unavailable
from dws.stores.etcd.store import Etcd
from dws.stores.etcd.survey import MemberWatch
from dws.stores.shared_log import Put, Transaction


class Network:
    """A replacement for all connections. Member N responds on port N, and refuses transactions."""

    def __init__(self) -> None:
        self.statuses = {n: {"header": {"cluster_id": 9, "member_id": n}, "leader": 1} for n in (1, 2)}
        self.listed = [{"ID": n, "name": f"m{n}", "clientURLs": [f"http://127.0.0.1:{n}"]} for n in (1, 2)]
        self._tried: list[int] = []

    def call(self, link: MemberLink, path: str, kind: Any) -> Any:
        port = link.address.port
        if path == "kv/txn":
            self._tried.append(port)
        elif port in self.statuses:
            return msgspec.convert(self.statuses[port] | {"members": self.listed}, kind)
        raise Unavailable("refused", was_sent=False)

    def start_balancer(self, data: Path, port: int = 1) -> tuple[list[str], list[int]]:
        """Return the reported states, and the ports that a write tries."""
        etcd = Etcd.parse(f"etcd://127.0.0.1:{port}")
        watch = MemberWatch(etcd, data)
        watch._refresh()
        watch._refresh()
        self._tried = []
        with pytest.raises(Unreachable):
            etcd.transact(Transaction((), (Put("a", b""),)), 60.0)
        return [each.state for each in watch.members], self._tried


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    network = Network()
    monkeypatch.setattr(MemberLink, "call", lambda link, path, _, kind, *__: network.call(link, path, kind))
    monkeypatch.setattr(MemberLink, "metrics", lambda *_: b"")
    return network


@pytest.mark.parametrize(
    ("listed", "status", "state", "ports"),
    [
        pytest.param({}, {}, "healthy", [1, 2], id="new voter"),
        pytest.param({"isLearner": True}, {"isLearner": True}, "healthy", [1], id="learner"),
        pytest.param({}, {"leader": 0}, "stuck", [1, 2], id="cut off"),
        pytest.param({"clientURLs": []}, {}, "down", [1], id="never started"),
        pytest.param({"clientURLs": ["http://127.0.0.1:3"]}, {}, "down", [1], id="unreachable"),
        pytest.param({"clientURLs": ["http://127.0.0.1:1"]}, {}, "unknown", [1], id="URL of another member"),
        pytest.param({"clientURLs": ["https://127.0.0.1:2", "unix://x"]}, {}, "unknown", [1], id="scheme"),
        pytest.param({"clientURLs": ["http://a b:2"]}, {}, "unknown", [1], id="invalid host"),
        pytest.param({}, {"header": {"cluster_id": 8, "member_id": 2}}, "unknown", [1], id="other cluster"),
    ],
)
def test_advertised_url_is_used_only_if_its_voter_responds_there(
    network: Network, tmp_path: Path, listed: Any, status: Any, state: str, ports: list[int]
) -> None:
    network.listed[1] |= listed
    network.statuses[2] |= status
    assert network.start_balancer(tmp_path) == (["healthy", state], ports)


def test_saved_members_are_used_only_for_the_same_peers_and_cluster(network: Network, tmp_path: Path) -> None:
    network.start_balancer(tmp_path)
    del network.statuses[1]
    assert network.start_balancer(tmp_path) == (["down", "healthy"], [2, 1])
    assert network.start_balancer(tmp_path, port=3) == ([], [3])
    network.statuses[2]["header"]["cluster_id"] = 8
    assert network.start_balancer(tmp_path) == ([], [1])


def test_damaged_file_of_members_is_ignored(network: Network, tmp_path: Path) -> None:
    (tmp_path / "etcd-members.json").write_text("{")
    assert network.start_balancer(tmp_path) == (["healthy", "healthy"], [1, 2])


def test_member_that_starts_during_the_probes_keeps_its_configured_address(
    network: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def call(link: MemberLink, path: str, kind: Any) -> Any:
        if path == "cluster/member/list":
            network.statuses[3] = network.statuses[2]  # port 3 is a proxy for member 2
        return Network.call(network, link, path, kind)

    monkeypatch.setattr(network, "call", call)
    watch = MemberWatch(Etcd.parse("etcd://127.0.0.1:1,127.0.0.1:3"), tmp_path)
    watch._refresh()
    assert watch.members[1].endpoint == "http://127.0.0.1:3"
