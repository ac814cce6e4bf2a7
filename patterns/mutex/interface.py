"""The interface and wire format shared by the three distributed lock algorithms.

Each method takes an event and returns effects: messages to send, and notices that the lock was won or lost. A
member is a process that takes part in the lock. `now` is in seconds on any monotonic clock.
  request(now)           request the lock; a `Granted` effect follows immediately or later
  release(now)           unlock, stop waiting or acknowledge a lost grant; call exactly once per request
  refused(highest, now)  report that the resource has seen a higher fencing token than ours
  receive(message, now)  handle a message; raises RemoteError on a protocol violation
  poll(now)              handle timeouts; pass in all queued messages first
  wake_at()              return when `poll` should be called next, or None

No algorithm can guarantee that a member stops when its grant ends, because the member may be paused. Each
grant therefore carries an increasing fencing token, and the resource rejects tokens below the highest it has
seen.

Frame, big endian:
  0  u8   signature 0xDA      4   16 B realm: the lock's id     32  u128 fence
  1  u8   version 1           20  u32  sender                   48  u32  time, ms
  2  u8   kind                24  u64  number                   52  u16 each: members
  3  u8   0

Member ids range from 0 to 65,535. Members trust each other, and messages are not signed.
"""

import struct
from typing import Final, NamedTuple, Protocol

from patterns.errors import LocalError, RemoteError
from patterns.ids import demand_id

SIGNATURE: Final = 0xDA
VERSION: Final = 1
HEADER: Final = struct.Struct(">BBBB16sIQ16sI")
HEADER_BYTES: Final = HEADER.size
MEMBER_MAX: Final = 0xFFFF
#: The largest token ring whose member list fits in one message.
MEMBERS_MAX: Final = 1024
NUMBER_MAX: Final = (1 << 64) - 1
FENCE_MAX: Final = (1 << 128) - 1
TIME_MAX_MS: Final = 0xFFFF_FFFF

IDLE, WAITING, HELD, LOST = "idle", "waiting", "held", "lost"


class Message(NamedTuple):
    """A message between processes that share a distributed lock. Each lock algorithm defines the fields."""

    kind: int
    sender: int
    number: int = 0
    fence: int = 0
    time_s: float = 0.0
    members: tuple[int, ...] = ()


class Send(NamedTuple):
    """A lock algorithm's instruction to its caller: send this message. Delivery may be unreliable."""

    to: int
    message: Message


class Granted(NamedTuple):
    """A notice that the lock was acquired. Pass the fencing token `fence` with each access that it protects.

    `until` is the time at which the lock expires, or None if it lasts until it is released.
    """

    fence: int
    until: float | None


class Lost(NamedTuple):
    """A notice that the lock was lost. Stop using the protected resource at once, then call `release`."""

    fence: int
    reason: str


Effect = Send | Granted | Lost


class Machine(Protocol):
    """A distributed lock's state machine, driven by messages and time: a lock client or the coordinator."""

    def receive(self, message: Message, now: float) -> list[Effect]: ...
    def poll(self, now: float) -> list[Effect]: ...
    def wake_at(self) -> float | None: ...
    def check(self) -> None: ...


class Mutex(Machine, Protocol):
    """The interface of a distributed lock's client, which can request and release the lock."""

    # IDLE, WAITING, HELD, LOST, or a state specific to the algorithm.
    state: str

    def request(self, now: float) -> list[Effect]: ...
    def release(self, now: float) -> list[Effect]: ...
    def refused(self, highest: int, now: float) -> list[Effect]: ...


def pack(realm: bytes, message: Message) -> bytes:
    """Encode a lock message as a frame. Raise LocalError if the lock id (`realm`) or a field is invalid."""
    kind, sender, number, fence, time_s, members = message
    try:
        # Round down, so that a lease never appears longer than it is. Round to microseconds first, or
        # floating-point error could turn a whole number of milliseconds into one less.
        time_ms = min(int(round(time_s * 1000, 3)), TIME_MAX_MS)
        header = HEADER.pack(
            SIGNATURE, VERSION, kind, 0, demand_id("lock realm", realm), sender, number,
            fence.to_bytes(16, "big"), time_ms,
        )  # fmt: skip
        return header + struct.pack(f">{len(members)}H", *members)
    except (struct.error, OverflowError) as error:
        raise LocalError(f"cannot encode {message} as a frame: {error}") from error


def parse(realm: bytes, frame: bytes) -> Message:
    """Decode a frame into a message. Raise RemoteError if it is malformed or belongs to another lock."""
    members_bytes = len(frame) - HEADER_BYTES
    if members_bytes < 0 or members_bytes % 2 or members_bytes > 2 * MEMBERS_MAX:
        raise RemoteError(f"invalid length for a lock message: {len(frame)} bytes")
    signature, version, kind, _, its_realm, sender, number, fence, time_ms = HEADER.unpack_from(frame)
    if (signature, version) != (SIGNATURE, VERSION):
        raise RemoteError(f"not a lock message: it starts with {frame[:4].hex()}")
    if its_realm != realm:
        demand_id("lock realm", realm)
        raise RemoteError(f"received a message for another lock (realm {its_realm.hex()})")
    if sender > MEMBER_MAX:
        raise RemoteError(f"sender id {sender} exceeds the maximum of {MEMBER_MAX}")
    members = struct.unpack_from(f">{members_bytes // 2}H", frame, HEADER_BYTES)
    return Message(kind, sender, number, int.from_bytes(fence, "big"), time_ms / 1000, members)
