"""A gateway's copy of the cluster's certificates, from which it selects one for each TLS handshake.

The copy is also kept in a file, so a gateway that starts while the balancer is down completes handshakes.
Private keys stay encrypted in that file. A key is decrypted and loaded into OpenSSL at the first handshake
that needs it, so the number of certificates hardly affects the start time.
"""

import asyncio
import logging
import ssl
import time
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.auth.sealing import unseal
from dws.auth.tls_pair import TlsPair
from dws.errors import ConfigError, DwsError, IntegrityError, NotFound, Unavailable
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import JSON, content_of, evict_from_cache
from dws.runtime.files.store_directory import make_directory
from dws.sdk.async_client import AsyncClient
from dws.stores.repairs import report_repair
from dws.tenancy.certificates import certificate_for, usable_certificates
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import HostCertificate, SealedPair, page_of
from patterns.address import is_ip
from patterns.zeromq.curve import KeyPair

_log = logging.getLogger("dws.https")

#: The most certificates that are loaded into OpenSSL at a time. The least recently used one is unloaded.
_LOADED_MAX: Final = 4_000
_SCRUB_S: Final = 60.0


class _Copy(Struct):
    """The certificates and their encrypted keys, by host name."""

    certificates: dict[str, HostCertificate] = {}
    pairs: dict[str, SealedPair] = {}


class CertificateStore:
    """The certificates of one process. Use it only on the event loop's thread.

    Args:
        file: Where the copy is kept across restarts.
        may_write: True for the one process of a gateway that updates that file.
    """

    def __init__(self, identity: KeyPair, file: Path, may_write: bool) -> None:
        self._identity = identity
        self._file = file
        self._may_write = may_write
        self._copy = _read(file)
        self._first_address = _first_address(self._copy)
        self._scrub_at = 0.0
        self._config: ClusterConfig | None = None
        """The configuration that the copy matches."""
        self._context_of = lru_cache(_LOADED_MAX)(self._load)
        self.was_updated = False
        """True once the certificates have been read from the cluster, and not only from the file."""

    def certificates(self) -> Iterable[HostCertificate]:
        return self._copy.certificates.values()

    def chain_of(self, certificate: HostCertificate) -> str:
        """Return the PEM chain in the copy for a certificate's host name, or "" if there is none yet."""
        pair = self._copy.pairs.get(certificate.host)
        return pair.chain if pair else ""

    def covers(self, host: str, now: float) -> bool:
        """Return True if a normalized host name has a certificate that has not expired."""
        certificate = certificate_for(self._copy.certificates, host)
        return certificate is not None and now < certificate.not_after

    def context_for(self, host: str) -> ssl.SSLContext | None:
        """Return the TLS context for a normalized host name, or None if it has no usable certificate."""
        if (certificate := certificate_for(self._copy.certificates, host)) is None:
            return None
        return self._context_of(certificate.host)

    def context_for_any_address(self) -> ssl.SSLContext | None:
        """Return the TLS context of the first IP address that has a certificate, if any has one."""
        return self._context_of(self._first_address) if self._first_address else None

    def _load(self, host: str) -> ssl.SSLContext | None:
        pair = self._copy.pairs[host]
        try:
            return TlsPair(pair.chain, unseal(pair.sealed_key, self._identity)).context()
        except (ConfigError, IntegrityError) as error:
            _log.error("cannot use the certificate for %s: %s", host, error)
            return None

    async def update(self, config: ClusterConfig, client: AsyncClient) -> None:
        """Fetch the certificates that are new in `config`, and drop those that it lacks.

        Raises DwsError if one cannot be read. The others are updated, and that one keeps its predecessor.
        """
        if config is self._config:
            if self._may_write and time.monotonic() >= self._scrub_at:
                self._scrub_at = time.monotonic() + _SCRUB_S
                await asyncio.to_thread(_scrub, self._file, self._copy)
            return
        wanted, old = usable_certificates(config, self._identity.public.decode()), self._copy
        kept = [host for host in old.certificates if host in wanted]
        new = _Copy({host: old.certificates[host] for host in kept}, {host: old.pairs[host] for host in kept})
        changed = [it for it in wanted.values() if old.certificates.get(it.host) != it]
        errors = await _fetch(client, changed, new)
        self.was_updated = True
        if new != old:
            self._copy, self._first_address = new, _first_address(new)
            self._context_of.cache_clear()
            if self._may_write:
                await asyncio.to_thread(_write, self._file, new)
        if errors:
            raise Unavailable(errors[0])
        self._config = config


def _first_address(copy: _Copy) -> str:
    return min(filter(is_ip, copy.certificates), default="")


async def _fetch(client: AsyncClient, certificates: list[HostCertificate], copy: _Copy) -> list[str]:
    """Add these certificates to `copy`, and return an error message for each one that cannot be read."""
    try:
        contents = await client.get_many([page_of(it) for it in certificates])
        for it in certificates:
            copy.pairs[it.host] = msgspec.json.decode(contents[page_of(it)], type=SealedPair)
            copy.certificates[it.host] = it
        return []
    except (Unavailable, NotFound, IntegrityError, msgspec.DecodeError) as error:
        if len(certificates) == 1:
            return [f"cannot read the certificate for {certificates[0].host}: {error}"]
    # One page fails the whole request, so narrow it down.
    half = len(certificates) // 2
    return await _fetch(client, certificates[:half], copy) + await _fetch(client, certificates[half:], copy)


def _read(file: Path) -> _Copy:
    try:
        if JSON.is_damaged(file, content := file.read_bytes()):
            raise msgspec.DecodeError("its checksum is wrong")
        copy = msgspec.json.decode(content, type=_Copy)
        if copy.certificates.keys() != copy.pairs.keys():
            raise msgspec.DecodeError("a certificate lacks its key")
        return copy
    except FileNotFoundError:
        return _Copy()
    except (OSError, UnicodeDecodeError, msgspec.DecodeError) as error:
        _log.warning("cannot read the saved certificates in %s, so they are fetched again: %s", file, error)
        return _Copy()


def _scrub(file: Path, copy: _Copy) -> None:
    """Write the file again unless it is intact. A start without a balancer depends on it."""
    evict_from_cache(file)
    content = content_of(file) or b""
    if (content or copy.certificates) and not JSON.verified(file, content):
        if _write(file, copy) and JSON.is_damaged(file, content):
            report_repair(file.parent, f"{file.name} was damaged, and was written again")


def _write(file: Path, copy: _Copy) -> bool:
    try:
        make_directory(file.parent)
        write_atomic(file, JSON.with_checksum(file, msgspec.json.encode(copy)), mode=0o600)
    except (OSError, DwsError) as error:
        _log.warning("cannot save the certificates in %s for the next start: %s", file, error)
        return False
    return True
