"""Every bound of the protocol, with its reason.

What lives here: constants that both ends of a socket must agree on. They are
part of the protocol (docs/protocol.md), so they are not settings. What a site
may tune is in config.py.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

RECORD_FORMAT: Final = 1

NAME_MAX_BYTES: Final = 1024
CONTENT_TYPE_MAX: Final = 255
TEXT_MAX: Final = 1024
# Packed (extras.py). A thousand records with as much, and the longest names, fit one frame.
EXTRA_MAX_BYTES: Final = 4 * KIB

# One batch is one decision and one transaction on each server: large enough to
# share an fsync among a thousand pages, small enough to hold in memory.
BATCH_MAX_PAGES: Final = 1000
BATCH_MAX_BYTES: Final = 64 * MIB
# Its names and extras together: a decision is one request to etcd, which takes 1.5 MiB.
BATCH_METADATA_MAX_BYTES: Final = MIB

# A batch of up to this much is sent to every server that is to store it, at once and with its Commit: to have
# it copied afterwards takes three messages and an fsync more, one after the other. Of larger ones a client
# sends the bytes once, since its line may be the slow one.
DIRECT_MAX_BYTES: Final = 64 * KIB
# An upload is given time for its bytes at this rate, on top of its time-out. One that comes no further ends
# sooner.
SLOW_BYTES_S: Final = 8 * KIB

# A larger page has a list of chunk digests and is read chunk by chunk.
CHUNK_BYTES: Final = MIB
PAGE_MAX_BYTES: Final = 64 * GIB
# What `get` returns as one bytes object; larger pages are streamed.
GET_MAX_BYTES: Final = 64 * MIB

# Up to here a page lies in a segment with others, above it is a file of its own.
INLINE_MAX_BYTES: Final = 256 * KIB

# Spans of stored pages that make one new page: as many as an upload to S3 has parts.
SPANS_MAX: Final = 10_000
# An Assemble is sent again for each answer, so it is kept small.
ASSEMBLE_MAX_PARTS: Final = 100

LOCATE_MAX_NAMES: Final = 1000
FETCH_MAX_PAGES: Final = 1000
# A Fetch reply is one data frame, so this and CHUNK_BYTES bound all data frames.
FETCH_MAX_BYTES: Final = 4 * MIB
LIST_MAX_ENTRIES: Final = 1000
MANIFEST_MAX_RECORDS: Final = 2000
# What a server tells at once, however many are asked for: so many of the largest records fit one frame.
MANIFEST_TOLD_RECORDS: Final = 1400
MANIFEST_BUCKETS: Final = 256
VERIFY_MAX_RECORDS: Final = 1000
# All records of one Verify together, or one page of any size: what a server reads for one answer.
VERIFY_MAX_BYTES: Final = 64 * MIB

# A catalog keeps each server that ever said hello; whoever can reach the port can say it.
SERVERS_MAX: Final = 1000
# Numbers of servers are not given again, forgotten or not.
SERVER_NUMBER_MAX: Final = 65_535

# MAXMSGSIZE of every socket: libzmq drops the connection of a peer that sends a
# larger frame, before it allocates. The largest legal frame is a Stage or Fetch
# data frame, or the control frame of a manifest with long names and extras.
FRAME_MAX_BYTES: Final = 8 * MIB

# version = epoch << COUNTER_BITS | counter, one unsigned 64-bit number
EPOCH_BITS: Final = 28
COUNTER_BITS: Final = 36
# --rebuild jumps this far, past every epoch that a lost catalog may have used.
REBUILD_EPOCH_STEP: Final = 1 << 20

#: Pages of one report of visits.
VISITS_MAX_PAGES: Final = 1_000
#: Prefixes below which pages are private.
PRIVATE_MAX: Final = 100
#: A place as it is said, without a server's host: its characters, and its parts.
PLACE_MAX: Final = 200
PLACE_MAX_PARTS: Final = 6
#: Pages that are hot at one time.
HOT_MAX: Final = 100
#: Recent choices that a balancer tells.
CHOICES_MAX: Final = 20
#: Balancers of one cluster; three are enough to lose one.
BALANCERS_MAX: Final = 16
#: The longest lease: what a holder that hangs costs writers, and what a balancer waits after a restart.
LEASE_MAX_S: Final = 1.0
#: Processes that hold a lease; each costs a decision two messages. Others ask for each page.
HOLDERS_MAX: Final = 256
#: Changed pages that a holder is told at once; of more it is told to forget all.
HELD_MAX_NAMES: Final = 4_000
#: Processes of apps that a balancer tells of.
APPS_MAX: Final = 4096
#: Pairs of web servers that cannot talk, as far as a balancer notes and tells them.
PAIRS_MAX: Final = 1_000
#: How long one web server waits for an answer of another, to tell whether it reaches it.
REACH_S: Final = 2.0
#: Servers whose hello was refused that a balancer tells.
REFUSED_MAX: Final = 16
#: Upper bounds of the histograms of response times, in seconds; one more bucket counts what is beyond.
RESPONSE_BOUNDS_S: Final = (
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
#: Until when a batch may be decided, at the most: a day for the largest page over the slowest line.
DEADLINE_MAX_S: Final = 86_400.0
#: For how long a put may have its pages kept, if not for good: a hundred years.
KEEP_MAX_S: Final = 100 * 365 * 86_400
#: The last second that calendars can show, since 1970.
TIME_MAX: Final = 253_402_300_799

#: What a node of this release understands beyond those of the first ones. 1: parts of chunks in a Stage.
LEVEL: Final = 2
#: From which on it keeps a page's extra.
EXTRA_LEVEL: Final = 2
#: From which on it does its part in an Assemble.
SPANS_LEVEL: Final = 2
