"""Validation of the 16-byte ids that identify a peer or a realm (a service, cluster or lock).

Frames hold exactly 16 bytes per id. An id of another length would be padded or truncated in transit, and its
messages would appear to come from an unknown sender. Such ids are therefore rejected early, with LocalError.

To derive an id from a name, use `hashlib.blake2b(b"any name", digest_size=16).digest()`.
"""

from typing import Final

from patterns.errors import LocalError

ID_BYTES: Final = 16


def demand_id(what: str, given: object) -> bytes:
    """Return `given` if it is a 16-byte id. Otherwise raise LocalError, naming the value as `what`."""
    if isinstance(given, bytes) and len(given) == ID_BYTES:
        return given
    got = f"{given!r} ({len(given)} bytes)" if isinstance(given, bytes) else repr(given)
    raise LocalError(
        f"{what} must be exactly {ID_BYTES} bytes, got {got}; "
        f"derive it from a name with hashlib.blake2b(name, digest_size={ID_BYTES}).digest()"
    )


class InRealm:
    """Base class that gives a protocol state machine a `realm` property, validated on each assignment.

    The realm is the 16-byte service id sent in every frame. For speed, subclasses read `_realm` directly.
    """

    _realm: bytes

    @property
    def realm(self) -> bytes:
        return self._realm

    @realm.setter
    def realm(self, realm: bytes) -> None:
        self._realm = demand_id("realm", realm)
