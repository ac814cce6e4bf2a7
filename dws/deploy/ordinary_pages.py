"""The pages below a site's prefix that were stored without a deploy.

A release hides them. Neither a deploy nor a rollback publishes those that were private.
"""

import secrets
from collections.abc import AsyncIterator, Container

from dws.access.replaced_pages import is_among, is_public, public_prefixes, was_public
from dws.access.secret_files import is_opaque
from dws.access.visibility import visibility
from dws.errors import Refused
from dws.hazards import Hazard
from dws.primitives.plurals import counted
from dws.protocol.messages import Record
from dws.protocol.namespace import FILES
from dws.protocol.releases import Release, SiteState
from dws.sdk.all_calls import AllCalls
from dws.sdk.paging import pages_of
from dws.sdk.secret_search import FILES_MAX, StoredFile, secret_hazards_among


class OrdinaryPages:
    def __init__(self, client: AllCalls, site: str) -> None:
        self._client = client
        self._site = site

    async def exist(self) -> bool:
        return bool((await self._client.listing(f"{self._site}/", kinds=FILES)).records)

    async def public_prefixes(self) -> tuple[str, ...]:
        return public_prefixes(await self._client.internal.config(), self._site)

    async def as_release(self, now: float) -> Release | None:
        """Describe the public pages as a release without a manifest. Return None if there are none."""
        files = size_bytes = 0
        async for record in self.public():
            files, size_bytes = files + 1, size_bytes + record.size
        return Release(0, b"", secrets.token_hex(16), now, "", files, size_bytes) if files else None

    async def public(self) -> AsyncIterator[Record]:
        if await self.exist() and (prefixes := await self.public_prefixes()):
            async for record in self._records():
                if is_among(prefixes, record.name):
                    yield record

    async def publication_warnings(self, after_version: int = 0) -> list[str]:
        """Return a warning that counts the pages that visitors get once no release hides them, if any."""
        count, first = 0, ""
        async for record in self.public():
            if record.version > after_version:
                count, first = count + 1, first or record.name
        warning = f"this publishes {counted(count, 'file')} that a release hid, such as {first}"
        return [warning] if count else []

    async def secret_hazards(self, served: Container[bytes]) -> list[Hazard]:
        """Return the secrets among the public pages, apart from those whose digests are `served` now."""
        folder, files = f"{self._site}/", dict[str, StoredFile]()
        async for it in self.public():
            if len(files) <= FILES_MAX and not (it.digest in served or is_opaque(it.name, it.content_type)):
                files[it.name.removeprefix(folder)] = StoredFile.of(it)
        return await secret_hazards_among(self._client, folder, files.items())

    async def first_private(self) -> str:
        """Return the name of a page that visitors cannot read, or ""."""
        prefixes = await self.public_prefixes()
        return await anext((it.name async for it in self._records() if not is_among(prefixes, it.name)), "")

    async def check_activation(self, state: SiteState, release: Release, *, is_rollback: bool) -> None:
        """Raise Refused if `release`, which consists of these pages, is empty or has a private page."""
        failure, folder = f"cannot activate release {release.number}", f"{self._site}/"
        if not await self.exist():
            raise Refused(f"{failure}: its files, stored under {folder} by `dws put`, were deleted")
        if not state.hides_pages:
            return
        config = await self._client.internal.config()
        async for record in self._records():
            name = record.name
            if not is_public(config, name):
                continue
            if not was_public(config, state, release, name):
                remedy = f"move the private files out of {folder}, or deploy the files that you want to serve"
                raise Refused(f"{failure}: it would publish {name}, which was private; {remedy}")
            # Whoever stores a page in a public folder means it to be public.
            is_private = not visibility(config, name).is_open
            if is_rollback and is_private and record.version > state.replaced_version:
                raise Refused(
                    f"{failure}: it would publish {name}, which was stored while a release hid it. To publish"
                    f" all files in {folder}, run `dws release {folder} {release.number}`"
                )

    def _records(self) -> AsyncIterator[Record]:
        return pages_of(self._client, f"{self._site}/", FILES).records()
