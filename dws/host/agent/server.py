"""The server on an agent's port. An invited host has no key yet, so only the other requests need one."""

from collections.abc import Callable

from msgspec.structs import replace

from dws.auth.keyring import ALL, Keyring
from dws.auth.keys import ClusterKeys
from dws.errors import NotAllowed, WrongCluster
from dws.host.directory import HostDirectory
from dws.host.joining.inviting import OpenStore, redeem
from dws.host.link.messages import (
    GetLog,
    GetRoster,
    Locations,
    Redeem,
    ReplaceKeys,
    Reply,
    Report,
    Request,
    SavedRoster,
    Welcome,
)
from dws.host.link.server import LinkServer
from dws.host.logs.collector import LogCollector
from dws.host.moving.rules import locations_in
from dws.host.report import HostReport
from dws.protocol.roles import NODE
from patterns.address import Address


class AgentServer(LinkServer):
    """Listens on `address` until it is closed. The constructor raises DwsError if it cannot bind.

    The functions are called in the server's own threads.
    """

    def __init__(
        self, directory: HostDirectory, address: Address, report: Callable[[], HostReport],
        open_store: OpenStore, on_locations: Callable[[Locations], None], log: LogCollector,
    ) -> None:  # fmt: skip
        self._directory = directory
        self._report = report
        self._open_store = open_store
        self._on_locations = on_locations
        self._log = log
        self._keyring = Keyring(directory.keys)
        super().__init__(address, self._keyring.listening(ALL), self._answer_host)

    def _answer_host(self, request: Request, sender: bytes) -> Reply:
        if isinstance(request, Redeem):
            roster = redeem(request, self._open_store)
            return Welcome(self._keyring.keys.text(), roster)
        if self._keyring.role_of(sender) != NODE:
            raise NotAllowed("this request needs the cluster's current key file")
        if isinstance(request, GetRoster):
            return SavedRoster(self._directory.roster())
        if isinstance(request, GetLog):
            return self._log.read(request)
        report = self._report()
        if isinstance(request, Locations) and (saved := self._directory.roster()):
            self._on_locations(request)
            return locations_in(saved, report.host_id)
        if isinstance(request, ReplaceKeys):
            keys = ClusterKeys.parse(request.key_file, "the new key file")
            if request.host_id != report.host_id or keys.identity != self._keyring.identity:
                raise WrongCluster("the new key file is meant for another host or another cluster")
            self._keyring.replace(keys)
        return Report(replace(report, keys_fingerprint=self._keyring.keys.fingerprint()))
