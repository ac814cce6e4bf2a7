"""The list of patterns, used by `python -m patterns list` and for the tables in patterns/README.md."""

from typing import Final, NamedTuple


class Pattern(NamedTuple):
    name: str
    guarantee: str
    machine: str
    """The source files of the state machine, separated by spaces."""
    sockets: str
    """The ZeroMQ socket types that the pattern uses."""
    tests: str
    """The test files, separated by spaces: state machine tests first, then tests over real sockets."""
    ancestor: str
    """The name of the pattern in the ZeroMQ Guide that this pattern is based on."""
    better: str
    """How this pattern improves on its counterpart in the ZeroMQ Guide."""


_SOCKET_TESTS: Final = "tests/patterns/zeromq/test_zeromq.py"

PATTERNS: Final = (
    Pattern(
        "request_reply",
        "each request either gets exactly one reply or times out",
        "patterns/request_reply.py",
        "DEALER–ROUTER",
        "tests/patterns/test_request_reply.py tests/patterns/zeromq/test_calls.py",
        "Lazy Pirate; asynchronous client/server",
        "request ids and deadlines replace the lock-step of REQ, so a lost reply costs only one timeout",
    ),
    Pattern(
        "heartbeat",
        "reports each peer's change between alive, suspect and dead once; ignores the watcher's own pauses",
        "patterns/heartbeat.py",
        "PUB–SUB",
        f"tests/patterns/test_heartbeat.py {_SOCKET_TESTS}",
        "Paranoid Pirate",
        "sequence numbers reveal dropped heartbeats; a restart counter separates restarts from outages",
    ),
    Pattern(
        "jobs",
        "a job is reissued until it is reported as done; late or duplicate frames have no effect",
        "patterns/jobs.py",
        "PUSH–PULL",
        f"tests/patterns/test_jobs.py {_SOCKET_TESTS}",
        "Parallel Pipeline (ventilator, worker, sink)",
        "jobs that were queued for a crashed worker are reissued instead of lost",
    ),
    Pattern(
        "transfer",
        "chunks are delivered once and in order, with a limit on bytes in flight; transfers can resume",
        "patterns/transfer.py patterns/pieces.py patterns/line.py",
        "DEALER–ROUTER",
        "tests/patterns/test_transfer.py tests/patterns/test_pieces.py tests/patterns/test_line.py "
        f"{_SOCKET_TESTS}",
        "Transferring Files, model three",
        "flow control counts bytes instead of messages; a failed chunk can be fetched from another source",
    ),
    Pattern(
        "snapshot",
        "a replica applies each update once and in order, and detects any divergence from the publisher",
        "patterns/snapshot.py",
        "DEALER–ROUTER",
        "tests/patterns/test_snapshot.py tests/patterns/zeromq/test_replicas.py",
        "Clone",
        "a replica loads only the data that differs; updates are acknowledged, so none is lost silently",
    ),
    Pattern(
        "fair",
        "each class of work gets its weighted share, even if others flood; every queue has a size limit",
        "patterns/fair.py",
        "any",
        "tests/patterns/test_fair.py tests/patterns/zeromq/test_writer.py "
        "tests/patterns/zeromq/test_replicas.py",
        "Load Balancing Broker",
        "each class of work has its own queue and share; a full queue rejects work instead of growing",
    ),
    Pattern(
        "pool",
        "a request goes to the least loaded worker, and is retried if that worker fails before responding",
        "patterns/pool.py",
        "DEALER–ROUTER",
        "tests/patterns/test_pool.py",
        "Load Balancing Broker",
        "workers take several requests at once; if one dies, its unanswered requests are retried",
    ),
    Pattern(
        "rendezvous",
        "all nodes map a key to the same server groups; adding or removing a group moves only its keys",
        "patterns/rendezvous.py",
        "any",
        "tests/patterns/test_rendezvous.py tests/patterns/zeromq/test_replicas.py",
        "none (the guide's Majordomo broker routes with a lookup table instead)",
        "every node computes which servers own a key, instead of asking a central broker",
    ),
    Pattern(
        "mutex",
        "two lock holders never use a shared resource at once, because it rejects old fencing tokens",
        "patterns/mutex/coordinator.py patterns/mutex/ricart_agrawala.py patterns/mutex/token_ring.py "
        "patterns/mutex/resource.py",
        "PUSH–PULL",
        "tests/patterns/mutex/test_coordinator.py tests/patterns/mutex/test_ricart_agrawala.py "
        "tests/patterns/mutex/test_token_ring.py tests/patterns/mutex/test_group.py "
        "tests/patterns/mutex/test_zeromq_mutex.py",
        "none; the algorithms are by Lamport, by Ricart and Agrawala, and by Le Lann",
        "the shared resource checks fencing tokens, so a paused lock holder does no harm when it resumes",
    ),
)

NAMES: Final = tuple(pattern.name for pattern in PATTERNS)


def listing() -> str:
    """Return the output of `python -m patterns list`."""
    width = max(map(len, NAMES))
    lines = []
    for pattern in PATTERNS:
        lines.append(f"{pattern.name:<{width}}  {pattern.guarantee}")
        lines.append(f"{'':<{width}}  {', '.join(pattern.machine.split())}, over {pattern.sockets} sockets")
    lines += ["", "python -m patterns demo NAME [--fault] runs one of these patterns over real sockets."]
    return "\n".join(lines)
