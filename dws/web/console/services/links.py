"""Signed links, with which a browser reads files without a credential: downloads, previews and shares.

A link is signed with the secret of the access key that made it, as a presigned S3 URL is. It therefore works
at every console of the cluster, and ends when that key is revoked or expires. A cluster without keys has no
such secret, so its links end when the console restarts.
"""

import base64
import hmac
import secrets
import time
import zlib
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote, urlencode

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from dws.access.principal import FrontEnd, Principal
from dws.auth.access_keys import AccessKeyChecker
from dws.errors import OverBound
from dws.tenancy.config import DEFAULTS
from dws.tenancy.history import folder_of
from dws.tenancy.records import AccessKey, BadToken
from dws.web.base.content.reasons import known_bucket
from dws.web.base.link import ClusterLink
from dws.web.console.requests.authentication import KEYLESS
from dws.web.console.requests.caller import Caller
from dws.web.console.requests.parameters import query_of
from dws.web.server.exchange import Exchange
from dws.web.server.headers import HttpError

LINKS: Final = "/share"
#: Keeps a link's signature from being valid for anything else that the same secret signs.
_PURPOSE: Final = "dws console link"
#: Reverse proxies commonly refuse a URL of over 8 KiB.
_SELECTION_MAX_BYTES: Final = 7_000


class Link(Struct, frozen=True, kw_only=True):
    """The query of a link. Other parameters are ignored, because mail and chat programs add their own.

    Attributes:
        version: The file's version, or 0 for whichever is current when the link is used.
        site: With `release`, the release that has the file or folder.
        only: The selected entries of a folder, from `pack_selection`.
        inline: True if the browser's PDF viewer is to show the file.
    """

    key: str = ""
    version: int = 0
    site: str = ""
    release: int = 0
    only: str = ""
    inline: bool = False
    expires: int
    signature: str = ""

    @property
    def selection(self) -> list[str]:
        """The selected paths within the folder. The empty path stands for the whole folder."""
        if not self.only:
            return [""]
        return msgspec.json.decode(zlib.decompress(base64.urlsafe_b64decode(self.only)), type=list[str])


class Download(Struct, frozen=True):
    """The file or folder that a link names, and the caller who made the link."""

    name: str
    link: Link
    caller: Caller


def pack_selection(paths: Sequence[str]) -> str:
    """Return relative paths in a form that fits into a URL. Raises OverBound."""
    packed = base64.urlsafe_b64encode(zlib.compress(msgspec.json.encode(sorted(paths)))).decode()
    if len(packed) > _SELECTION_MAX_BYTES:
        raise OverBound(
            f"the {len(paths):,} selected names take {len(packed):,} bytes in a link"
            f" (limit: {_SELECTION_MAX_BYTES:,}); select fewer, or download the whole folder"
        )
    return packed


class Links:
    def __init__(self, cluster: ClusterLink) -> None:
        self._watch = cluster.watch
        self._checker = AccessKeyChecker(cluster.keyring.identity) if cluster.keyring else None
        self._local_secret = secrets.token_hex(32)

    def url_for(self, download: Download) -> str:
        """Return the path and query of a signed link."""
        name, link, key = download.name, download.link, download.caller.principal.key
        fields = asdict(replace(link, key=key.id if key else "", signature=self._signature(key, name, link)))
        return f"{LINKS}{quote(name)}?{urlencode({each: it for each, it in fields.items() if it})}"

    async def verified(self, request: Exchange) -> Download:
        """Check the link in a request, but not its key's grants. Raises HttpError or DwsError."""
        name, link = request.path.removeprefix(LINKS), query_of(request, Link)
        config = await self._watch.current()
        request.key, request.bucket = config.key_name(link.key), known_bucket(config, name)
        caller = await self.signer(name, link)
        if time.time() >= link.expires:
            raise HttpError(403, "this link has expired")
        return Download(name, link, caller)

    async def signer(self, name: str, link: Link) -> Caller:
        """Return the caller who signed a link. Raises HttpError if its key or its bucket has ended."""
        config = await self._watch.current()
        key = config.keys.get(link.key)
        try:
            expected = self._signature(key, name, link)
        except BadToken:
            raise HttpError(
                403, "this link no longer works, because its access key was revoked or has expired"
            ) from None
        if not hmac.compare_digest(expected.encode(), link.signature.encode()):
            raise HttpError(403, "this link is not valid; check that it was copied whole")
        return Caller(config, Principal.of_key(FrontEnd.CONSOLE, key) if key else KEYLESS)

    def _signature(self, key: AccessKey | None, name: str, link: Link) -> str:
        """Raises BadToken if the key is revoked, expired or unknown."""
        if self._checker is None:
            secret = self._local_secret
        elif key is None:
            raise BadToken("is unknown")
        else:
            secret = self._checker.secret_of(key, time.time())
        signed: list[object] = [_PURPOSE, name, link.version, link.expires]
        # Even an admin's link must not open the file of the same name in a later bucket.
        if since := self._watch.config.buckets.get(folder_of(name), DEFAULTS).grants_since:
            signed.append(since)
        # A link to a stored file has the same signature in every version of dws.
        if any(options := (link.site, link.release, link.only, link.inline)):
            signed.append(options)
        return hmac.new(secret.encode(), msgspec.json.encode(signed), "sha256").hexdigest()
