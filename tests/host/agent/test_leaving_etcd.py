"""The order in which the last voter's agent gives up etcd."""

from msgspec.structs import replace

from dws.host.agent.agent import Agent
from dws.host.agent.founding import found
from dws.host.agent.nodes import write_node_files
from dws.host.agent.options import HostOptions
from dws.host.agent.wanted import WantedNode
from dws.host.coordinator.votes import without_etcd
from dws.host.directory import HostDirectory
from dws.host.etcd import seats
from dws.host.roster import Seat
from dws.supervisor.node_group import ETCD
from tests.support.ports import free_port


def test_etcd_has_exited_before_the_balancer_is_told_to_run_alone(tmp_path, monkeypatch) -> None:
    directory = HostDirectory(tmp_path)
    founded = found(directory, "a", port=free_port())
    seat = Seat("a-1", "a-1=https://127.0.0.1:1", is_first=True, is_voter=True)
    host = replace(founded.hosts[0], seat=seat)
    roster = replace(founded.with_host(host), etcd_id="e", uses_etcd=True)
    directory.save_roster(roster)
    agent = Agent(directory, HostOptions(nodes={"balancer": {}, "webserver": {}}), roster)
    etcd_was_running = []

    def write(*arguments) -> list[str]:
        etcd_was_running.append(etcd.is_running())
        return write_node_files(*arguments)

    monkeypatch.setattr("dws.host.agent.agent.write_node_files", write)
    try:
        agent.nodes.match([WantedNode(ETCD, "a", directory.etcd, tuple(seats.arguments(directory, host)))])
        etcd = agent.nodes.etcd
        agent._adopt(without_etcd(roster))
    finally:
        agent.nodes.stop()

    assert etcd_was_running == [False]
    assert '"peers":"none"' in directory.directives_file.read_text()
