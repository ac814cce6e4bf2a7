"""A `SharedStore` implemented on etcd's JSON gateway.

The address has the form `etcd://h1:2379,h2:2379,h3:2379/PREFIX`. All keys are stored under PREFIX/.

Requests go to the member on this host if there is one, otherwise to the member that last responded. A member
with outstanding requests is skipped in favour of a less busy one. A dead host does not even refuse
connections, so each member gets only a share of the timeout to connect. Once connected, it gets all the
remaining time, because a response depends on the disks and links of a majority. The timeout counts only idle
time, so large transfers can complete on a slow link.

A failed read is retried on the next member. A write is not retried once it was sent, because it may still
take effect; the caller handles that case. Host names are resolved on every connect, which can exceed the
timeout if DNS is down. IP addresses and /etc/hosts entries avoid this.

The client library is slow to import, so it is imported when the first `Etcd` is created.
"""

import re
import shlex
import socket
import ssl
import sys
import threading
import time
from binascii import b2a_base64
from collections.abc import Iterator, Sequence
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import parse_qsl

import msgspec
from msgspec import Struct

from dws.errors import ConfigError, DwsError, Full, Refused, Unreachable
from dws.protocol.addresses import PORT_MAX, host_error
from dws.stores.shared_log import Delete, Has, Item, Put, ReadRange, Transacted, Transaction, Unchanged
from patterns.address import Address, ipv6_error, is_ipv6, plain_host
from patterns.zeromq.resolver import addresses_of

if TYPE_CHECKING:
    from requests import Session

EXAMPLE: Final = "etcd://192.0.2.11:2379,192.0.2.12:2379,192.0.2.13:2379"
PORT: Final = 2379
PREFIX: Final = "dws"
#: The --peers value that makes a former HA balancer run alone.
NO_PEERS: Final = "none"

_ADDRESS: Final = re.compile(r"(etcds?)://([^/?#]*)(?:/([^?#]*))?(?:\?([^#]*))?")
_MEMBER: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(?::([0-9]{1,5}))?", re.ASCII)
_PREFIX: Final = re.compile(r"[A-Za-z0-9._-]+(/[A-Za-z0-9._-]+)*", re.ASCII)
_FILES: Final = ("ca", "cert", "key")

#: The maximum number of pooled connections per member.
_CONNECTIONS_MAX: Final = 16

#: The interval between probes of the local member after it failed, and the timeout of each probe.
_LOCAL_RETRY_S: Final = 10.0
_LOCAL_PROBE_S: Final = 0.1

#: The gRPC codes of temporary failures: cancelled, unknown, deadline exceeded, resource exhausted, internal
#: and unavailable. All other codes are permanent errors.
_TEMPORARY_CODES: Final = (1, 2, 4, 8, 13, 14)
_COMPACTED: Final = "has been compacted"


class EtcdAddress(Struct, frozen=True):
    """The members and key prefix of an etcd cluster. `ca`, `cert` and `key` are PEM files for TLS."""

    members: tuple[tuple[str, int], ...]
    prefix: str = PREFIX
    is_secure: bool = False
    ca: str = ""
    cert: str = ""
    key: str = ""


def how_to_install() -> str:
    return f"{shlex.quote(sys.executable)} -m pip install etcd3gw"


def parse_etcd_address(text: str) -> EtcdAddress:
    """Parse `etcd://HOST:PORT,…/PREFIX` or `etcds://…?ca=FILE&cert=FILE&key=FILE`. Raises ConfigError."""
    address = _ADDRESS.fullmatch(text)
    if address is None:
        raise ConfigError(f"{text!r} is not an etcd address such as {EXAMPLE}; use etcds:// for TLS")
    scheme, hosts, prefix, query = address.groups()
    prefix = (prefix or "").strip("/") or PREFIX
    if not _PREFIX.fullmatch(prefix):
        raise ConfigError(
            f"{text!r}: invalid key prefix {prefix!r}: use letters, digits and - . _, with / as a separator"
        )
    is_secure = scheme == "etcds"
    return EtcdAddress(
        tuple(_members_in(hosts, text)), prefix, is_secure, **_files_in(query, is_secure, text)
    )


def _members_in(hosts: str, text: str) -> Iterator[tuple[str, int]]:
    if "@" in hosts:
        raise ConfigError(f"{text!r}: user names are not supported; use a certificate (etcds://…?cert=&key=)")
    seen = set()
    for each in hosts.split(","):
        match = _MEMBER.fullmatch(each)
        if (match is None or match[2]) and (error := ipv6_error(each)):
            raise ConfigError(f"{text!r}: invalid etcd member: {error}")
        if match is None or host_error(match[1]):
            raise ConfigError(f"{text!r}: invalid etcd member {each!r}: use HOST:PORT, like 192.0.2.11:2379")
        member = plain_host(match[1]), int(match[2] or PORT)
        if not 1 <= member[1] <= PORT_MAX:
            raise ConfigError(f"{text!r}: invalid port in {each!r}: it must be from 1 to {PORT_MAX}")
        if member in seen:
            raise ConfigError(f"{text!r} lists the member {each} twice")
        seen.add(member)
        yield member


def _files_in(query: str | None, is_secure: bool, text: str) -> dict[str, str]:
    files = dict(parse_qsl(query or "", keep_blank_values=True))
    if unknown := [name for name in files if name not in _FILES]:
        raise ConfigError(f"{text!r}: unknown parameter {unknown[0]!r}; use ca=FILE&cert=FILE&key=FILE")
    if files and not is_secure:
        raise ConfigError(f"{text!r}: certificates require TLS: use etcds://")
    if bool(files.get("cert")) != bool(files.get("key")):
        raise ConfigError(f"{text!r}: cert and key must be given together")
    for name, file in files.items():
        if not Path(file).is_file():
            raise ConfigError(f"{text!r}: {name}={file} is not a file")
    return files


class _KeyValue(Struct, frozen=True):
    key: bytes
    value: bytes = b""
    mod_revision: int = 0


class _Range(Struct, frozen=True):
    kvs: tuple[_KeyValue, ...] = ()


class _Response(Struct, frozen=True):
    response_range: _Range | None = None


class _Header(Struct, frozen=True):
    revision: int


class _Reply(Struct, frozen=True):
    """The fields of an etcd response that dws uses. etcd omits fields that are empty or false."""

    header: _Header
    succeeded: bool = False
    responses: tuple[_Response, ...] = ()


class _ErrorBody(Struct, frozen=True):
    message: str
    code: int


class _Member:
    def __init__(self, host: str, port: int, protocol: str, session: "Session") -> None:
        self.name = str(Address(host, port))
        self.host = host
        self.port = port
        self.protocol = protocol
        self.session = session
        self.is_local = _is_local(host)
        self.in_flight = 0
        """The number of requests in flight to this etcd member."""


class Etcd:
    """An etcd client for the state that balancers share in HA mode. It connects on the first request."""

    def __init__(self, address: EtcdAddress) -> None:
        try:
            import requests
            from etcd3gw import Etcd3Client  # noqa: F401  # fail early if it is not installed
        except ImportError:
            raise ConfigError(f"running several balancers requires etcd3gw: {how_to_install()}") from None

        # Ignore proxy settings in the environment, which are not meant for traffic to etcd.
        self._session = requests.Session()
        self._session.trust_env = False
        self._session.max_redirects = 0
        for scheme in ("http://", "https://"):
            self._session.mount(scheme, requests.adapters.HTTPAdapter(pool_maxsize=_CONNECTIONS_MAX))
        if address.ca:
            self._session.verify = address.ca
        if address.cert:
            self._session.cert = address.cert, address.key
        protocol = "https" if address.is_secure else "http"
        self._lock = threading.Lock()
        """Protects the preference order of the etcd members and their counts of requests in flight."""
        self._members = [_Member(host, port, protocol, self._session) for host, port in address.members]
        # Members are in order of preference. A member that fails moves to the end.
        self._members.sort(key=lambda member: not member.is_local)
        self._local = self._members[0] if self._members[0].is_local else None
        self._probe_at = 0.0
        self._prefix = f"{address.prefix}/"

    @classmethod
    def parse(cls, text: str) -> Self:
        return cls(parse_etcd_address(text))

    def transact(self, transaction: Transaction, timeout_s: float) -> Transacted:
        only_reads = all(isinstance(step, ReadRange) for step in transaction.then)
        may_lag = transaction.may_lag and only_reads
        then, otherwise = (
            [self._step(step, may_lag) for step in steps]
            for steps in (transaction.then, transaction.otherwise)
        )
        if not (then or otherwise or may_lag):
            # Without a read, etcd would compare against this member's possibly stale data.
            otherwise = [{"request_range": {"key": self._key(""), "count_only": True}}]
        body = {
            "compare": [self._condition(condition) for condition in transaction.conditions],
            "success": then,
            "failure": otherwise,
        }
        reply = self._request("kv/txn", body, timeout_s, may_repeat=only_reads)
        taken = transaction.then if reply.succeeded else transaction.otherwise
        ranges = [each.response_range for each in reply.responses if each.response_range is not None]
        reads = sum(isinstance(step, ReadRange) for step in taken)
        found = tuple(self._items(each.kvs) for each in ranges[:reads])
        return Transacted(reply.succeeded, reply.header.revision, found)

    def compact(self, revision: int, timeout_s: float) -> None:
        try:
            self._request("kv/compaction", {"revision": revision}, timeout_s, may_repeat=True)
        except Refused as error:
            if _COMPACTED not in str(error):
                raise

    def close(self) -> None:
        self._session.close()

    def _request(self, path: str, body: dict[str, Any], timeout_s: float, *, may_repeat: bool) -> _Reply:
        until = time.monotonic() + timeout_s
        self._prefer_local(timeout_s)
        failures = []
        untried = set(self._members)
        while untried and (left_s := until - time.monotonic()) > 0:
            member = self._least_busy(untried)
            try:
                return _post(member, path, body, left_s / len(untried), left_s)
            except _Unavailable as error:
                failures.append(f"{member.name}: {error}")
                self._put_last(member)
                if error.was_sent and not may_repeat:
                    break
            finally:
                untried.remove(member)
                with self._lock:
                    member.in_flight -= 1
        raise Unreachable(f"etcd: {'; '.join(failures) or 'timed out before a request could be sent'}")

    def _least_busy(self, members: set[_Member]) -> _Member:
        with self._lock:
            member = min((each for each in self._members if each in members), key=lambda each: each.in_flight)
            member.in_flight += 1
        return member

    def _put_last(self, member: _Member) -> None:
        with self._lock:
            self._members.remove(member)
            self._members.append(member)
            if member is self._local:
                self._probe_at = time.monotonic() + _LOCAL_RETRY_S

    def _prefer_local(self, timeout_s: float) -> None:
        """Switch back to the etcd member on this host after it failed, once a test read from it succeeds."""
        with self._lock:
            if self._local is None or self._members[0] is self._local or time.monotonic() < self._probe_at:
                return
            self._probe_at = time.monotonic() + _LOCAL_RETRY_S
        within_s = min(_LOCAL_PROBE_S, timeout_s / 4)
        try:
            _post(self._local, "kv/range", {"key": self._key(""), "count_only": True}, within_s, within_s)
        except (_Unavailable, DwsError):
            return
        with self._lock:
            self._members.remove(self._local)
            self._members.insert(0, self._local)

    # -- etcd's JSON encoding -------------------------------------------------------------------

    def _key(self, key: str) -> str:
        return _base64((self._prefix + key).encode())

    def _range(self, step: ReadRange | Delete) -> dict[str, Any]:
        return {"key": self._key(step.key)} | ({"range_end": self._key(step.end)} if step.end else {})

    def _condition(self, condition: Has | Unchanged) -> dict[str, Any]:
        compare = {"key": self._key(condition.key), "result": "EQUAL"}
        if isinstance(condition, Has):
            return compare | {"target": "VALUE", "value": _base64(condition.value)}
        return compare | {"target": "MOD", "mod_revision": condition.revision}

    def _step(self, step: Put | Delete | ReadRange, may_lag: bool) -> dict[str, Any]:
        if isinstance(step, Put):
            return {"request_put": {"key": self._key(step.key), "value": _base64(step.value)}}
        if isinstance(step, Delete):
            return {"request_delete_range": self._range(step)}
        body = self._range(step) | {"limit": step.limit, "serializable": may_lag}
        return {"request_range": body | ({"keys_only": True} if step.keys_only else {})}

    def _items(self, found: Sequence[_KeyValue]) -> tuple[Item, ...]:
        start = len(self._prefix)
        return tuple(Item(each.key.decode()[start:], each.value, each.mod_revision) for each in found)


class _Unavailable(Exception):
    """An etcd member did not respond or failed temporarily. If `was_sent`, it may have got the request."""

    def __init__(self, text: str, was_sent: bool = True) -> None:
        super().__init__(text)
        self.was_sent = was_sent


def _post(member: _Member, path: str, body: dict[str, Any], connect_s: float, read_s: float) -> _Reply:
    """Send one request to an etcd member and return its response. Raises _Unavailable, Full or Refused."""
    from etcd3gw import Etcd3Client
    from etcd3gw.exceptions import Etcd3Exception
    from requests import RequestException
    from urllib3 import Timeout

    timeout: Any = Timeout(connect=connect_s, read=read_s)
    client = Etcd3Client(
        member.host, member.port, member.protocol, timeout=timeout, api_path="/v3/", session=member.session
    )
    try:
        # A file is sent in blocks, and the connect timeout applies per block instead of to the whole body.
        decoded = client.post(client.get_url(path), data=BytesIO(msgspec.json.encode(body)))
        return msgspec.convert(decoded, _Reply, strict=False)
    except Etcd3Exception as error:
        if isinstance(error.__context__, RequestException):
            raise _connection_error(error.__context__, connect_s, read_s) from None
        raise _response_error(error.detail_text or str(error)) from None
    except (RequestException, msgspec.ValidationError) as error:
        raise _Unavailable(f"not a valid etcd response: {error}") from None


def _connection_error(cause: Exception, connect_s: float, read_s: float) -> _Unavailable:
    """Convert an exception from `requests` into an _Unavailable error with a readable message."""
    from requests import ConnectTimeout, Timeout
    from urllib3.exceptions import NewConnectionError

    if isinstance(cause, ConnectTimeout):
        return _Unavailable(f"connect timed out after {connect_s:.2g} s", was_sent=False)
    if isinstance(cause, Timeout):
        return _Unavailable(f"no response within {read_s:.2g} s")
    # Find the underlying OS error, which each library wraps differently.
    chain: list[Any] = [cause]
    while inner := [each for each in (*chain[-1].args, chain[-1].__cause__) if isinstance(each, Exception)]:
        chain.append(inner[0])
    text = getattr(chain[-1], "strerror", None) or str(chain[-1])
    if isinstance(chain[-1], ssl.SSLEOFError | ConnectionResetError | BrokenPipeError):
        # Which of these a closed connection raises depends on timing, and etcd's own error may be lost.
        text = "etcd closed the connection: it has stopped, or requires TLS or a different certificate"
    return _Unavailable(text, was_sent=not any(isinstance(each, NewConnectionError) for each in chain))


def _response_error(detail: str) -> Exception:
    """Convert the body of an etcd error response into an exception."""
    try:
        decoded = msgspec.json.decode(detail, type=_ErrorBody)
    except msgspec.DecodeError:
        return _Unavailable(f"not a valid etcd response: {detail[:200].strip()!r}")
    if "space exceeded" in decoded.message:
        return Full(
            f"etcd is full ({decoded.message}). `etcdctl alarm list` shows where; compact and defragment it"
            " (`etcdctl compact REVISION`, `etcdctl defrag --cluster`), then `etcdctl alarm disarm`"
        )
    if decoded.code in _TEMPORARY_CODES and "larger than max" not in decoded.message:
        return _Unavailable(decoded.message)
    return Refused(f"etcd rejected the request: {decoded.message}")


def _is_local(host: str) -> bool:
    """Return True if `host` is a local address, which is tested by binding a socket to it."""
    try:
        address = addresses_of(host)[0]
        family = socket.AF_INET6 if is_ipv6(address) else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def _base64(value: bytes) -> str:
    return b2a_base64(value, newline=False).decode()
