"""The way in which the checks reach a cluster. The command line's `Session` is one implementation."""

from pathlib import Path
from typing import Protocol

from dws.auth.keys import ClientKey
from dws.host.directory import HostDirectory
from dws.sdk.client import Client


class Connection(Protocol):
    @property
    def balancer(self) -> str: ...
    @property
    def key(self) -> ClientKey | None: ...
    @property
    def keys(self) -> Path | None: ...
    @property
    def host_of_keys(self) -> HostDirectory | None: ...
    def client(self, *, timeout_s: float = ..., on_silence: None = ...) -> Client: ...
