"""A layout for `launch` in which each node has its own network namespace."""

from pathlib import Path

from dws.protocol.config import Config
from loadgen.drill.lan import Lan, address
from tests.support.launcher.launch import NodeCluster
from tests.support.launcher.nodes import QUICK

BALANCER_HOST = 9


class LanCluster(NodeCluster):
    """Nodes with the default timers. web-N runs on host N of `lan`, and the balancer on BALANCER_HOST."""

    def __init__(self, directory: Path, lan: Lan, **options) -> None:
        super().__init__(directory, **{field: getattr(Config(), field) for field in QUICK}, **options)
        self._lan = lan

    def add(self, name: str, *flags: object, **options):
        self._lan.plug_in(_host_of(name))
        return super().add(name, "--bind", address(_host_of(name)), "--no-keys", *flags, **options)

    def start(self, *names: str) -> None:
        for name in names:
            with self._lan.on(_host_of(name)):
                super().start(name)


def _host_of(name: str) -> int:
    return BALANCER_HOST if name == "balancer" else int(name.removeprefix("web-"))
