"""The requests that a subscriber sends to a publisher, and their replies.

A publisher whose file was restored from an older copy uses update numbers a second time. To detect this, the
file records each start of the publisher as a *run* with a random id. A subscriber remembers the latest runs,
and shows them to the publisher on each new connection.
"""

import struct
from typing import Final

from patterns.easy.values import pack

FEED_BYTES: Final = 8
NUMBER: Final = struct.Struct(">Q")
PART: Final = struct.Struct(">B")
POSITION: Final = struct.Struct(f">{FEED_BYTES}sQ")
#: A run's id, and the number of its first update. A list of runs starts with the newest.
RUN: Final = struct.Struct(f">{FEED_BYTES}sQ")
#: How many runs a subscriber remembers.
RUNS_MAX: Final = 256
#: The number of the last update that a subscriber and a publisher have in common, or -1 if it is unknown.
COMMON: Final = struct.Struct(">q")

#: Request types: the first byte of a request.
NEXT: Final = b"n"
"""A subscriber's request for the updates after the last one it received. Payload: the publisher's random id
and that update's number. The reply waits for updates. If it is empty, the subscriber must resynchronize."""
COMPARE: Final = b"c"
"""A subscriber's request to start resynchronizing. Reply: the publisher's random id, its latest update
number, and a digest of each hash partition of the topics, so that only differing partitions need reloading.

The optional payload is the subscriber's last update number and its runs. A publisher with a file then appends
COMMON and its own runs to the reply. A subscriber without a position sends JOINING plus its age in
microseconds. If it is older than the run's first update, any publisher appends the number before as COMMON.
"""
JOINING: Final = 1 << 63
LOAD: Final = b"l"
"""A subscriber's request for the latest values in one hash partition of the topics. Payload: u8 partition,
last topic received. Reply: a "last batch" flag, and the values of the next topics in sort order."""
FILTERED: Final = b"p"
"""A wrapper that limits one of the other requests to some topics. Payload: the list of topic prefixes, and
the wrapped request."""

#: The placeholder for an update of another topic. It keeps the numbers consecutive, and no topic is empty.
OMITTED: Final = pack(["", None])

#: A subscriber's progress: the feed id (a random id of the publisher's update log) and an update number.
Position = tuple[bytes, int]
