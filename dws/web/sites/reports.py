"""The routes that run `dws doctor`, `dws host ls` and `dws logs` for someone who reaches only the gateway.

All need the key file and the hosts' private addresses, so they cannot run on the caller's machine. The
digest by which `dws alert add` recognizes a URL needs the key file too.
"""

import asyncio
from base64 import b64decode
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes

import msgspec

from dws.access.policy import Principal
from dws.auth.keys import ClusterKeys, admin_key
from dws.errors import DwsError, IntegrityError, NotAllowed
from dws.logs.reading import LogRequest
from dws.protocol.messages import Error
from dws.protocol.urls import ALERT_DIGEST, HOSTS_REPORT, LOGS, QUICK_QUERY, SEALED_URL_FIELD
from dws.web.base.auth.permission import Permission
from dws.web.base.content.builtin_pages import JSON_HEADERS
from dws.web.base.link import ClusterLink
from dws.web.base.log_reading import LogReading
from dws.web.base.settings import ProcessSettings
from dws.web.server.exchange import Exchange
from dws.web.server.headers import Headers, HttpError

if TYPE_CHECKING:
    from dws.doctor.background import Doctor
    from dws.doctor.reports import DoctorReport
    from dws.host.overview.listing import HostListing

#: The last header keeps nginx from holding back the line breaks that precede the report.
_HEADERS: Final[Headers] = [*JSON_HEADERS, ("x-accel-buffering", "no")]
_KEY_CHECK_EVERY_S: Final = 0.25


class ReportRoutes:
    """The reports of one gateway process. Use it only on the event loop's thread."""

    def __init__(self, link: ClusterLink, settings: ProcessSettings, sites: dict[str, str]) -> None:
        self._link = link
        self._settings = settings
        self._sites = sites
        self._doctor: Doctor | None = None
        self._logs = LogReading(link, settings.keys)

    def stop(self) -> None:
        if self._doctor is not None:
            self._doctor.stop()

    async def handle(self, path: str, request: Exchange, permission: Permission) -> None:
        """Send a report. Raises HttpError or DwsError if the request is refused."""
        sender = permission.check_program(request) if path == LOGS else permission.check_admin(request)
        if request.method == "HEAD":
            raise HttpError(405, f"{path} accepts only GET", (("allow", "GET"),))
        if path == LOGS:
            return await self._send_logs(request, sender)
        if path == ALERT_DIGEST:
            body = await asyncio.to_thread(self._alert_digest, request.headers.get(SEALED_URL_FIELD, ""))
            with request.response_stream(200, _HEADERS) as stream:
                return await stream.send_bytes(body)
        # Only a process that has served an administrator holds the checks in memory.
        from dws.doctor.background import Doctor
        from dws.doctor.reports import Answer

        settings = self._settings
        doctor = self._doctor = self._doctor or Doctor(self._link.balancer, settings.keys, self._sites)
        run: asyncio.Task[DoctorReport | HostListing]
        answer: Answer[DoctorReport | HostListing] = Answer(settings.name)
        with self._link.transfers.admit(request, path), request.response_stream(200, _HEADERS) as stream:
            is_quick = request.query_string == QUICK_QUERY
            work = doctor.list_hosts() if path == HOSTS_REPORT else doctor.report(is_quick)
            run = asyncio.create_task(work)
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

    async def _send_logs(self, request: Exchange, reader: Principal) -> None:
        from dws.doctor.reports import Answer

        try:
            wanted = msgspec.json.decode(unquote_to_bytes(request.query_string), type=LogRequest)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise HttpError(400, f"the query is not a request of `dws logs`: {error}") from None
        page = await self._logs.read(reader, wanted)
        request.response_bytes(200, JSON_HEADERS, msgspec.json.encode(Answer(self._settings.name, page)))

    def _alert_digest(self, sealed_base64: str) -> bytes:
        from dws.doctor.alerts.control import unseal_url, url_digest
        from dws.doctor.reports import Answer

        key_file = self._settings.keys
        assert key_file is not None  # the caller's admin key was verified
        try:
            url = unseal_url(b64decode(sealed_base64), ClusterKeys.load(key_file))
        except (ValueError, IntegrityError):
            raise HttpError(400, f"{SEALED_URL_FIELD} must be an alert URL sealed for this cluster") from None
        digest = url_digest(url, admin_key(key_file).pair.secret)
        return msgspec.json.encode(Answer(self._settings.name, digest))
