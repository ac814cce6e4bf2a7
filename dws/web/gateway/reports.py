"""The routes that run `dws doctor` and `dws host ls` for an administrator who reaches only the gateway.

Both need the key file and the hosts' private addresses, so they cannot run on the caller's machine.
"""

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from dws.errors import DwsError, NotAllowed
from dws.protocol.messages import Error
from dws.protocol.urls import HOSTS_REPORT
from dws.web.base.auth.permission import Permission
from dws.web.base.content.builtin_pages import JSON_HEADERS
from dws.web.base.link import ClusterLink
from dws.web.server.exchange import Exchange
from dws.web.server.headers import Headers, HttpError
from dws.web.sites.gateway import GatewaySettings

if TYPE_CHECKING:
    from dws.doctor.background import Doctor
    from dws.doctor.reports import DoctorReport
    from dws.host.overview.listing import HostListing

#: The last header keeps nginx from holding back the line breaks that precede the report.
_HEADERS: Final[Headers] = [*JSON_HEADERS, ("x-accel-buffering", "no")]
_KEY_CHECK_EVERY_S: Final = 0.25


class ReportRoutes:
    """The reports of one gateway process. Use it only on the event loop's thread."""

    def __init__(self, link: ClusterLink, settings: GatewaySettings) -> None:
        self._link = link
        self._settings = settings
        self._doctor: Doctor | None = None

    def stop(self) -> None:
        if self._doctor is not None:
            self._doctor.stop()

    async def handle(self, path: str, request: Exchange, permission: Permission) -> None:
        """Send a report. Raises HttpError or DwsError if the request is refused."""
        permission.check_admin(request)
        if request.method == "HEAD":
            raise HttpError(405, f"{path} accepts only GET", (("allow", "GET"),))
        # Only a process that has served an administrator holds the checks in memory.
        from dws.doctor.background import Doctor
        from dws.doctor.reports import Answer

        settings = self._settings
        doctor = self._doctor = self._doctor or Doctor(self._link.balancer, settings.keys, settings.sites)
        run: asyncio.Task[DoctorReport | HostListing]
        answer: Answer[DoctorReport | HostListing] = Answer(settings.name)
        with self._link.transfers.admit(request, path), request.response_stream(200, _HEADERS) as stream:
            run = asyncio.create_task(doctor.list_hosts() if path == HOSTS_REPORT else doctor.report())
            try:
                while not run.done():
                    # The checks may take longer than a proxy or the caller waits for a silent server.
                    await stream.send_bytes(b"\n")
                    await asyncio.wait([run], timeout=_KEY_CHECK_EVERY_S)
                    await self._link.watch.recent()
                    permission.check_admin(request)
                answer.report = run.result()
            except HttpError as refusal:
                answer.error = Error.of(NotAllowed(refusal.text))
            except DwsError as error:
                answer.error = Error.of(error)
            finally:
                run.cancel()
            await stream.send_bytes(msgspec.json.encode(answer))
