"""Signed links, with which a browser reads one file without a credential: downloads, previews and shares.

A link is signed with the secret of the access key that made it, as a presigned S3 URL is. It therefore works
at every console of the cluster, and ends when that key is revoked or expires. A cluster without keys has no
such secret, so its links end when the console restarts.

A stored file is untrusted. It is always sent as an attachment, and never with a type that a page can run.
"""

import hmac
import secrets
import time
from typing import Final
from urllib.parse import quote, urlencode

import msgspec
from msgspec import Struct

from dws.access.policy import decide
from dws.access.principal import Action, FrontEnd, Principal
from dws.auth.access_keys import AccessKeyChecker
from dws.client.download import LocatePages, Page
from dws.console.requests.owners import owner_of
from dws.console.requests.parameters import query_of
from dws.console.requests.responses import INERT
from dws.errors import NotFound, TryAgain
from dws.gateway.link import ClusterLink
from dws.httpd.budget import Claim, SharedBudget
from dws.httpd.exchange import Exchange
from dws.httpd.headers import HttpError
from dws.sdk.inputs.content_types import content_type
from dws.tenancy.config import DEFAULTS
from dws.tenancy.history import folder_of
from dws.tenancy.records import AccessKey, BadToken

LINKS: Final = "/share"
#: Keeps a link's signature from being valid for anything else that the same secret signs.
_PURPOSE: Final = "dws console link"
#: Downloads have a limit of their own, so that strangers cannot lock users out. Each holds one chunk.
_DOWNLOADS_MAX: Final = 72
#: One popular file leaves room for its owner's other files.
_FILE_DOWNLOADS_MAX: Final = 64
_LOOKUP_S: Final = 10.0


class _Signature(Struct):
    """The query of a link. Other parameters are ignored, because mail and chat programs add their own."""

    expires: int
    signature: str
    key: str = ""
    version: int = 0


class Download(Struct):
    """The file that a valid link names, and the owner whose share of the downloads it uses."""

    name: str
    version: int
    owner: str


class Links:
    def __init__(self, cluster: ClusterLink) -> None:
        self._cluster = cluster
        self._checker = AccessKeyChecker(cluster.keyring.identity) if cluster.keyring else None
        self._local_secret = secrets.token_hex(32)
        busy = f"the console has too many downloads in progress (limit: {_DOWNLOADS_MAX}); retry later"
        self._downloads = SharedBudget(_DOWNLOADS_MAX, busy)
        self._sending: list[str] = []
        """The file name of each download in progress."""

    def url_for(self, key: AccessKey | None, name: str, version: int, expires: int) -> str:
        """Return the path and query of a link. Version 0 stands for whichever is current when it is used."""
        fields = {"key": key.id if key else "", "version": version, "expires": expires}
        fields["signature"] = self._signature(key, name, version, expires)
        return f"{LINKS}{quote(name)}?{urlencode({each: it for each, it in fields.items() if it})}"

    async def send(self, request: Exchange, download: Download) -> None:
        """Respond to the request for a link. Raises HttpError or DwsError."""
        if self._sending.count(download.name) >= _FILE_DOWNLOADS_MAX:
            raise TryAgain(f"too many downloads of this file (limit: {_FILE_DOWNLOADS_MAX}); retry later")
        with Claim(self._downloads, 1, download.owner):
            self._sending.append(download.name)
            try:
                await self._stream(request, await self._locate(download))
            finally:
                self._sending.remove(download.name)

    async def _locate(self, download: Download) -> Page:
        runner, deadline = self._cluster.runner, time.monotonic() + _LOOKUP_S
        versions = [download.version] if download.version else []
        lookup = LocatePages(runner.directory, deadline, [download.name], versions)
        try:
            pages: list[Page] = await runner.result(lookup)
        except NotFound:
            raise HttpError(404, "the file of this link has been deleted") from None
        return pages[0]

    async def _stream(self, request: Exchange, page: Page) -> None:
        kind = content_type(page.name)
        file_name = quote(page.name.rpartition("/")[2], safe="")
        headers = [
            *INERT,
            ("content-type", kind if kind.startswith("image/") else "application/octet-stream"),
            ("content-disposition", f"attachment; filename*=UTF-8''{file_name}"),
            ("content-length", str(page.size)),
        ]
        reader = self._cluster.fetcher.open(page, 0, page.size if request.method == "GET" else 0)

        async def next_chunk() -> bytes | memoryview:
            await request.connection.writer.drained()
            return await reader.next()

        await request.send_stream(200, headers, await reader.next(), next_chunk)

    async def verified(self, request: Exchange) -> Download:
        """Check the link in a request. Raises HttpError, or DwsError without a balancer."""
        name, link = request.path.removeprefix(LINKS), query_of(request, _Signature)
        config = await self._cluster.watch.current()
        key = config.keys.get(link.key)
        try:
            expected = self._signature(key, name, link.version, link.expires)
        except BadToken:
            raise HttpError(
                403, "this link no longer works, because its access key was revoked or has expired"
            ) from None
        is_signed = hmac.compare_digest(expected.encode(), link.signature.encode())
        owner = Principal.of_key(FrontEnd.CONSOLE, key) if key else None
        # An imported key may have the id and secret of a revoked one, with other grants.
        if not is_signed or (owner and decide(owner, Action.READ, name, config)):
            raise HttpError(403, "this link is not valid; check that it was copied whole")
        if time.time() >= link.expires:
            raise HttpError(403, "this link has expired")
        return Download(name, link.version, owner_of(owner, name) if owner else folder_of(name))

    def _signature(self, key: AccessKey | None, name: str, version: int, expires: int) -> str:
        """Raises BadToken if the key is revoked, expired or unknown."""
        if self._checker is None:
            secret = self._local_secret
        elif key is None:
            raise BadToken("is unknown")
        else:
            secret = self._checker.secret_of(key, time.time())
        signed = [_PURPOSE, name, version, expires]
        # Even an admin's link must not open the file of the same name in a later bucket.
        if since := self._cluster.watch.config.buckets.get(folder_of(name), DEFAULTS).grants_since:
            signed.append(since)
        return hmac.new(secret.encode(), msgspec.json.encode(signed), "sha256").hexdigest()
