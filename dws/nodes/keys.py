"""The keys of a cluster: one file for its nodes, one line for each client.

What lives here: what is derived from the secrets, when each is valid, and how both are written. What must
not: which message takes which role, sockets, and the command line.

The nodes' file has the cluster's identity, by which clients know its nodes, and one or more secrets. From
each secret come the keys of all roles, and the one that signs tokens. A new secret is accepted at once, and
used by the nodes themselves some time later, when all of them have the new file. So old and new keys are
valid side by side for a while, and nobody is refused in between.

A client's line has the identity and the secret key of its role; no other role's can be made of it.
"""

import binascii
import stat
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from secrets import token_bytes
from typing import Any, Final, Self

import zmq
from blake3 import blake3
from zmq.utils import z85

from dws.errors import ConfigError
from dws.roles import ADMIN, CLIENT_ROLES, NODE, ROLES
from dws.stores.whole_files import write_whole
from patterns.zeromq.curve import KeyPair, dial
from patterns.zeromq.rotation import Rotating

_SECRET_BYTES: Final = 32
_CHECK_BYTES: Final = 4
#: What a derived key is for is part of it: no two purposes share one.
_PURPOSE: Final = "dws cluster keys 1: "
_ALWAYS: Final = datetime(9999, 1, 1, tzinfo=UTC)
_HEADING: Final = """\
# The keys of a dws cluster. Whoever has this file can do everything: bring it to the hosts of its nodes, for
# the user that they run as, and to nobody else. `dws keys show ROLE` has the line that a client needs.
"""


@dataclass(frozen=True)
class ClientKey:
    """What a client needs: `server` is the public key of the cluster's nodes."""

    role: str
    server: bytes
    pair: KeyPair

    @classmethod
    def parse(cls, line: str) -> Self:
        """The key of such a line; ConfigError says what is wrong with it, and never repeats it."""
        role, _, encoded = line.strip().partition("-")
        if role not in ROLES:
            raise ConfigError(f"this is no key: one begins with {', '.join(CLIENT_ROLES)} and a '-'")
        try:
            data = urlsafe_b64decode(encoded)
        except (binascii.Error, ValueError):
            data = b""
        body, check = data[:-_CHECK_BYTES], data[-_CHECK_BYTES:]
        if len(body) != 2 * _SECRET_BYTES or check != _check(role, body):
            raise ConfigError(
                f"this {role} key is cut off or mistyped; `dws keys show {role}` prints it whole"
            )
        return cls(role, z85.encode(body[:_SECRET_BYTES]), KeyPair.of(body[_SECRET_BYTES:]))

    @classmethod
    def load(cls, path: Path) -> Self:
        """The key in a file that has such a line and no more."""
        return cls.parse(_secret_text(path))

    def secure(self, socket: "zmq.Socket[bytes]") -> None:
        """Before it connects."""
        dial(socket, self.server, self.pair)

    def line(self) -> str:
        body = z85.decode(self.server) + z85.decode(self.pair.secret)
        return f"{self.role}-{urlsafe_b64encode(body + _check(self.role, body)).decode()}"


@dataclass(frozen=True)
class RotatingKey:
    """A key that changes when the cluster's keys are rotated. Calling it returns the current key."""

    current: Callable[[], ClientKey]

    def __call__(self) -> ClientKey:
        return self.current()

    @property
    def secure(self) -> Rotating:
        """The function that gives a socket the current key."""
        return Rotating(self.current().server, lambda: self.current().pair)


@dataclass(frozen=True)
class Secret:
    """Valid until `until`, that moment not included. Nodes use it themselves from `used_from` on."""

    value: bytes = field(repr=False)
    used_from: datetime
    until: datetime = _ALWAYS

    def pair(self, role: str) -> KeyPair:
        return KeyPair.of(_derived(self.value, role))

    def signing(self) -> bytes:
        """The key that signs and checks tokens."""
        return _derived(self.value, "tokens")

    def for_s3(self) -> bytes:
        """The key from which the secret keys of S3 are made."""
        return _derived(self.value, "s3")

    def key_id(self) -> str:
        """Names the secret in a token, and gives nothing away."""
        return _derived(self.value, "key id").hex()[:16]


@dataclass(frozen=True)
class ClusterKeys:
    """`secrets`: the newest first, at least one."""

    identity: KeyPair
    secrets: tuple[Secret, ...]

    @classmethod
    def new(cls, now: datetime) -> Self:
        return cls(KeyPair.of(token_bytes(_SECRET_BYTES)), (Secret(token_bytes(_SECRET_BYTES), now),))

    def rotated(self, now: datetime, overlap: timedelta) -> Self:
        """With a new secret; those before end after `overlap`. Half of it is for copying the file."""
        new = Secret(token_bytes(_SECRET_BYTES), now + overlap / 2)
        before = (replace(secret, until=min(secret.until, now + overlap)) for secret in self.valid(now))
        return type(self)(self.identity, (new, *before))

    def valid(self, now: datetime) -> list[Secret]:
        return [secret for secret in self.secrets if now < secret.until]

    def roles(self, now: datetime) -> dict[bytes, str]:
        """The role of each public key that is valid."""
        return {secret.pair(role).public: role for secret in self.valid(now) for role in ROLES}

    def client(self, role: str, now: datetime) -> ClientKey:
        """What a client of this role is given: the key that lasts longest."""
        return ClientKey(role, self.identity.public, self.valid(now)[0].pair(role))

    def node(self, now: datetime) -> ClientKey:
        """By which a node is a client of others, some of which may not know the newest secret yet."""
        valid = self.valid(now)
        known = next((secret for secret in valid if secret.used_from <= now), valid[-1])
        return ClientKey(NODE, self.identity.public, known.pair(NODE))

    @classmethod
    def load(cls, path: Path) -> Self:
        """The keys in this file; ConfigError says what is wrong with it, and never repeats what it has."""
        import tomllib  # few of those who load this module have such a file

        text = _secret_text(path)
        try:
            return cls._parsed(tomllib.loads(text))
        except (KeyError, TypeError, ValueError):
            # What they say may have a secret in it.
            raise ConfigError(
                f"{path} has no keys as `dws keys init` writes them, or not all of them"
            ) from None

    @classmethod
    def _parsed(cls, table: Mapping[str, Any]) -> Self:
        secrets = tuple(
            Secret(
                _decoded(entry["secret"]), *(entry[time].astimezone(UTC) for time in ("used_from", "until"))
            )
            for entry in table["secrets"]
        )
        if not secrets:
            raise ValueError("no secret")
        return cls(KeyPair.of(_decoded(table["identity"])), secrets)

    @classmethod
    def load_or_make(cls, path: Path) -> Self:
        """The same; if there is no such file, it is made, with the keys of a new cluster."""
        if not path.exists():
            cls.new(datetime.now(UTC)).save(path)
        return cls.load(path)

    def save(self, path: Path) -> None:
        """Durably, and for the file's owner alone."""
        lines = [_HEADING, f'identity = "{_encoded(z85.decode(self.identity.secret))}"']
        for secret in self.secrets:
            lines += [
                "", "[[secrets]]", f'secret = "{_encoded(secret.value)}"',
                f"used_from = {secret.used_from.isoformat()}", f"until = {secret.until.isoformat()}",
            ]  # fmt: skip
        write_whole(path, "\n".join([*lines, ""]), mode=0o600, keep_owner=True)


def _secret_text(path: Path) -> str:
    """What is in a file that nobody but its owner may read."""
    try:
        if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            raise ConfigError(f"others than its owner may read {path}: chmod 600 {path}")
        return path.read_text("utf-8-sig")
    except OSError as error:
        raise ConfigError(f"cannot read the keys in {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path} is no text, so it has no keys") from None


def admin_key(path: Path) -> ClientKey:
    """By which whoever may read the nodes' file may do all that a client can."""
    return ClusterKeys.load(path).client(ADMIN, datetime.now(UTC))


def _derived(secret: bytes, purpose: str) -> bytes:
    return blake3(secret, derive_key_context=_PURPOSE + purpose).digest()


def _check(role: str, body: bytes) -> bytes:
    return blake3(role.encode() + body).digest(_CHECK_BYTES)


def _encoded(data: bytes) -> str:
    return urlsafe_b64encode(data).decode()


def _decoded(text: str) -> bytes:
    data = urlsafe_b64decode(text)
    if len(data) != _SECRET_BYTES:
        raise ValueError("not as long as a secret")
    return data
