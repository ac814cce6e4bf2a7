"""The `dws doctor` checks for nodes and clients that are refused because of their authentication keys."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from dws.doctor.rules.findings import Finding, Observations, notice, problem
from dws.primitives.key_refusals import MISDATED, ROTATION_GROUP, Reason, refusals_in

#: Fewer refusals in a row are normal: a node may try its previous key once before it switches.
REFUSALS_MIN: Final = 3

COPY_KEYS: Final = (
    "copy the current key file to every host and check the hosts' clocks; restart a node that is still"
    " refused"
)

#: For each reason: who is refused, and the remedy.
_EXPLANATIONS: Final = {
    Reason.EXPIRED_NODE: (
        "a web server, gateway, S3 gateway, app or balancer whose key expired after `dws keys rotate`",
        COPY_KEYS,
    ),
    Reason.EXPIRED_CLIENT: (
        "a client whose key expired after `dws keys rotate`",
        "give the client the key that `dws keys show ROLE` prints",
    ),
    Reason.UNKNOWN: (
        "a node or client with an unknown key, which comes from an older or newer key file",
        f"{COPY_KEYS}; give a client the key that `dws keys show ROLE` prints",
    ),
    Reason.FOREIGN: (
        "a node or client with the key of another cluster, as after a second `dws keys init`",
        "find the node that logs `is of another cluster`, give it this cluster's key file, and restart it",
    ),
}


def key_findings(seen: Observations) -> Iterator[Finding]:
    """Yield a finding for a misdated rotation, and for each reason why nodes keep rejecting a peer's key."""
    if seen.later.counters.get(f"{ROTATION_GROUP} {MISDATED}"):
        text = "the last key rotation is dated in the future, so the old keys stay valid"
        yield problem("key-rotation", "cluster", text, "check the hosts' clocks, then run `dws keys rotate`")
    nodes: dict[Reason, set[str]] = defaultdict(set)
    addresses: dict[Reason, set[str]] = defaultdict(set)
    for node, reason, address in _repeated_refusals(seen):
        nodes[reason].add(node)
        addresses[reason].add(address)
    for reason in sorted(nodes):
        who, remedy = _EXPLANATIONS[reason]
        known = ", ".join(sorted(addresses[reason] - {""}))
        origin = f" from {known}" if known else ""
        text = f"connections{origin} are refused by {', '.join(sorted(nodes[reason]))}: {who}"
        level = notice if reason is Reason.EXPIRED_CLIENT else problem
        yield level("key-refused", "cluster", text, remedy)


def may_be_locked_out(seen: Observations) -> bool:
    """Return True if the balancer keeps refusing an authentication key that may belong to a web server."""
    return any(
        count >= REFUSALS_MIN and reason is not Reason.EXPIRED_CLIENT
        for reason, _, count in refusals_in(seen.later.counters)
    )


def _repeated_refusals(seen: Observations) -> Iterator[tuple[str, Reason, str]]:
    """Yield the refusing node's name, the reason and the peer's address for each repeated key rejection."""
    counters: list[tuple[str, Mapping[str, float]]] = [(seen.leader, seen.later.counters)]
    counters += [
        (server.name, probe.counters)
        for server in seen.later.servers
        if (probe := seen.probes.get(server.number))
    ]
    for node, counts in counters:
        for reason, address, count in refusals_in(counts):
            if count >= REFUSALS_MIN:
                yield node, reason, address
