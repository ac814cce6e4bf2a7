"""Many readers of one page, at servers whose lines are bounded: more copies serve more, and near ones first.

Time is virtual, so the figures are the same on every machine; `pytest -s` prints them.
"""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from dws.client.page_stream import StreamPage
from dws.protocol.config import Config
from dws.sim.environment.options import REGIONS, Options
from dws.sim.processes.client_node import ClientNode
from dws.sim.scale import preload
from dws.sim.world import World

PAGE_BYTES = 8_000
UPLINK_BYTES_S = 800e3
#: The defaults, but for a page being found hot within seconds.
CONFIG = Config(period_s=3.0, hot_visits=150)
WARM_UP_S, MEASURED_S = 5.0, 8.0


def visits(options: Options, config: Config) -> Counter[tuple[str, str]]:
    """Of clients that read one page without a pause: (the reader's place, the server's) → how many."""
    world = World(1, options)
    world.config = config
    preload(world, 1, Random(1), PAGE_BYTES)
    for server in world.servers:
        server.host.uplink_bytes_s = UPLINK_BYTES_S
    counted: Counter[tuple[str, str]] = Counter()

    def visit(client: ClientNode) -> None:
        def ended(read: StreamPage) -> None:
            assert read.error is None
            (number,) = read.sources
            counted[client.place, world.servers[number - 1].place] += 1
            visit(client)

        client.run(StreamPage(client.directory, world.now, 5.0, "/page-1"), ended)

    world.start()
    world.run(1.0)
    for client in world.clients:
        visit(client)
    world.run(WARM_UP_S)
    counted.clear()
    world.run(MEASURED_S)
    return counted


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["least-load", pytest.param("round-robin", marks=pytest.mark.release)])
def test_doubling_the_copies_of_a_hot_page_nearly_doubles_throughput(policy: str) -> None:
    options, config = Options(servers=4, clients=32), replace(CONFIG, policy=policy)
    two, four = (visits(options, replace(config, copies_max=most)).total() / MEASURED_S for most in (2, 4))
    print(f"{policy}: {two:.0f} visits/s with two copies, {four:.0f} with four, {four / two:.2f} times")
    assert two >= 0.9 * 2 * UPLINK_BYTES_S / PAGE_BYTES
    assert four >= 1.8 * two


def test_readers_stay_in_their_region_while_its_server_has_room() -> None:
    counted = visits(Options(servers=2, clients=2, places=REGIONS), CONFIG)
    crossed = sum(count for (reader, server), count in counted.items() if reader != server)
    print(f"{crossed} of {counted.total()} visits crossed over")
    assert crossed < 0.02 * counted.total()
