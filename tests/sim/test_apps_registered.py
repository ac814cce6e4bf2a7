"""What balancers know of the processes of apps, through crashes, cuts and a change of leader."""

import pytest

from dws.client.operation import SimpleRequest
from dws.protocol.messages import Apps, Drain
from dws.sim.environment.options import Options, drawn
from dws.sim.fuzz import OK, run, settle
from dws.sim.oracle import Oracle
from dws.sim.world import World


@pytest.mark.parametrize("balancers", [1, 3])
def test_after_faults_every_balancer_knows_the_processes_that_run(balancers: int) -> None:
    found = run(1, drawn(1, apps=3, balancers=balancers, seconds=4.0, fault_s=0.4, large=0.0))
    assert found.kind == OK, found.text


@pytest.mark.parametrize("balancers", [1, 3])
def test_app_drain_survives_a_balancer_crash(balancers: int) -> None:
    world = World(1, Options(apps=3, balancers=balancers, faults=()), Oracle())
    world.start()
    world.run(4.0)
    client = world.clients[0]
    client.run(SimpleRequest(client.directory, world.now + 2.0, Drain("blue")), lambda call: None)
    world.run(3.0)
    world.kill(world.balancer, 3.0)
    world.run(7.0)
    settle(world)
    told = world.balancer.front.apps.routing_table(Apps(), world.now).apps or []
    assert [each.name for each in told if not each.draining] == ["green"]
    assert [app.hello.draining for app in world.apps] == [True, False, True]
