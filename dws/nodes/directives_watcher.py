"""Applies the file of `dws serve balancer --directives` to the running balancer.

The number of copies and the list of etcd members change without a pause. For any other change of the peers,
and to reserve the log, the balancer reopens its catalog. An invalid file is logged and changes nothing.
"""

import logging
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import asdict, replace

from dws.balancer.core.events import CopiesChanged
from dws.errors import ConfigError
from dws.nodes.balancer_node import BalancerNode, BalancerSettings
from dws.nodes.directives import Directives
from dws.protocol.config import Config
from dws.runtime.files.checked_files import JSON
from dws.stores.etcd.address import NO_PEERS, EtcdAddress, parse_etcd_address

if TYPE_CHECKING:
    from dws.stores.etcd.store import Etcd

_log = logging.getLogger("dws.balancer")

_POLL_S: Final = 0.25


def etcd_address(peers: str) -> EtcdAddress | None:
    """Return the address in a --peers value, or None if the balancer runs alone. Raises ConfigError."""
    return None if peers in ("", NO_PEERS) else parse_etcd_address(peers)


def read_directives(file: Path, config: Config) -> tuple[Config, Directives]:
    """Return the configuration that the file asks for, and the file's content. Raises ConfigError."""
    try:
        if JSON.is_damaged(file, content := file.read_bytes()):
            raise ConfigError("its checksum is wrong")
        directives = msgspec.json.decode(content, type=Directives)
        if directives.copies != config.copies:
            fields = asdict(config)
            fields["copies"] = directives.copies
            config = Config(**fields)  # validates, which `replace` does not in every version of msgspec
    except (OSError, UnicodeDecodeError, msgspec.DecodeError, ConfigError) as error:
        raise ConfigError(f"cannot use the directives in {file}: {error}") from None
    return config, directives


class DirectivesWatcher:
    """Keeps `settings` and a running node up to date. It stops the node if the catalog must be reopened."""

    def __init__(self, settings: BalancerSettings, node: BalancerNode, etcd: "Etcd | None" = None) -> None:
        self._settings = settings
        self._node = node
        self._etcd = etcd
        self._address = etcd_address(settings.peers)
        self._poll_at = 0.0
        self._error = ""

    def poll(self, now: float) -> None:
        settings = self._settings
        if settings.directives is None or now < self._poll_at:
            return
        self._poll_at = now + _POLL_S
        try:
            config, directives = read_directives(settings.directives, settings.config)
            if directives.peers != settings.peers:
                self._change_peers(directives.peers)
        except ConfigError as error:
            if str(error) != self._error:
                _log.error("%s; the previous directives stay in force", error)
            self._error = str(error)
            return
        self._error = ""
        if directives.is_last and not (settings.directed and settings.directed.is_last):
            _log.info("reopening the catalog, to reserve the log in etcd for this balancer")
            self._node.stop()
        self._node.direct(directives)
        if config.copies != settings.config.copies:
            settings.config = config
            self._node.handle(CopiesChanged(config.copies))

    def _change_peers(self, peers: str) -> None:
        old, new = self._address, etcd_address(peers)
        if old and not peers:
            raise ConfigError(f'this balancer shares its catalog: to run it alone, set peers to "{NO_PEERS}"')
        if self._etcd and old and new and replace(old, members=new.members) == new:
            self._etcd.set_members(new.members)
            _log.info("the members of etcd have changed: now using %s", peers)
        elif old != new:
            if new:
                from dws.stores.etcd.store import Etcd  # a lone balancer needs neither TLS nor HTTP

                # An unusable certificate must not stop a balancer that is serving.
                Etcd(new).close()
            _log.info("reopening the catalog, to %s", f"share it through {peers}" if new else "run alone")
            self._node.stop()
        self._address, self._settings.peers = new, peers
