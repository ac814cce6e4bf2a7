"""The process that sends alerts beside a leading balancer. On a host, the agent sends them."""

from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.runtime.child_command import child_command
from dws.runtime.processes import Backoff, ChildProcess, RestartableChild

_RESTART_S: Final = 10.0


class WatcherSettings(Struct, frozen=True):
    """The cluster's id, and the name, the endpoint and the key file of the balancer."""

    cluster: bytes
    name: str
    balancer: str
    keys: Path | None


def watcher_process(settings: WatcherSettings) -> RestartableChild:
    spawn = partial(ChildProcess, child_command("alert-watcher", settings))
    return RestartableChild("the process that sends alerts", spawn, Backoff(_RESTART_S, _RESTART_S))
