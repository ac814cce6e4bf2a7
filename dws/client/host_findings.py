"""The rules of `dws doctor` about what nodes have from their hosts: file descriptors, certificates, clocks.

Clocks are compared with the one here, which may be the one that is wrong: where the nodes agree with each
other, none of them is blamed.
"""

from collections.abc import Iterator
from typing import Final

from dws.client.findings import Answer, Finding, Seen, notice, problem

#: More of a process's file descriptors than this share are in use.
FILES_SHARE: Final = 0.8
#: A clock that is further off is told.
CLOCK_S: Final = 5.0
#: One that is further off is a problem, where it decides about keys or the ends of pages.
CLOCK_PROBLEM_S: Final = 300.0
#: Less than the 30 days at which certificates are usually renewed: a renewal has failed by then.
CERTIFICATE_DAYS: Final = 21
_DAY_S: Final = 86_400


def of_hosts(seen: Seen) -> Iterator[Finding]:
    clocks = [] if seen.clock_s is None else [(seen.leader, seen.clock_s, True)]
    for server in seen.later.servers:
        if answer := seen.answers.get(server.number):
            yield from _files(server.name, answer)
            yield from _certificate(server.name, answer)
            if answer.clock_s is not None:
                clocks.append((server.name, answer.clock_s, False))
    yield from _clocks(clocks, seen.keyed)


def _files(name: str, answer: Answer) -> Iterator[Finding]:
    if answer.files_max and answer.files > FILES_SHARE * answer.files_max:
        text = f"{answer.files:,} of {answer.files_max:,} file descriptors are in use"
        step = "raise the limit (ulimit -n, LimitNOFILE=) and start it again"
        yield problem("file-limit", name, text, step)


def _certificate(name: str, answer: Answer) -> Iterator[Finding]:
    step = "renew the files of its --tls-cert and --tls-key: it takes new ones without a restart"
    if answer.certificate_fault:
        yield problem("certificate", name, f"browsers refuse it: {answer.certificate_fault}", step)
    elif answer.certificate_s is not None and answer.certificate_s < CERTIFICATE_DAYS * _DAY_S:
        days = answer.certificate_s / _DAY_S
        left = f"{days:.0f} days" if days >= 2 else f"{24 * days:.1f} h"
        text = f"its certificate ends in {left}: then browsers refuse it"
        yield notice("certificate-ends", name, text, step)


def _clocks(clocks: list[tuple[str, float, bool]], keyed: bool) -> Iterator[Finding]:
    """clocks: of each node its name, how far it is ahead, and whether it is the balancer that leads."""
    offsets = [ahead_s for _, ahead_s, _ in clocks]
    if len(offsets) > 1 and max(offsets) - min(offsets) <= CLOCK_S < min(map(abs, offsets)):
        yield notice(
            "clock", "cluster", f"the nodes' clocks agree, and are {_off(offsets[0])}",
            f"set the one here (NTP); if that is right, set theirs: {_harm(offsets[0], True, keyed)}",
        )  # fmt: skip
        return
    for name, ahead_s, leads in clocks:
        if abs(ahead_s) > CLOCK_S:
            level = problem if abs(ahead_s) > CLOCK_PROBLEM_S and (leads or keyed) else notice
            step = f"set it (NTP): {_harm(ahead_s, leads, keyed)}"
            yield level("clock", name, f"its clock is {_off(ahead_s)}", step)


def _off(ahead_s: float) -> str:
    return f"{abs(ahead_s):,.0f} s {'ahead of' if ahead_s > 0 else 'behind'} the one here"


def _harm(ahead_s: float, leads: bool, keyed: bool) -> str:
    when = "early" if ahead_s > 0 else "late"
    harm = "dates that browsers get are wrong"
    if leads:
        harm = f"it decides when pages put with --keep expire: those from before it was off go too {when}"
    if not keyed:
        return harm
    wrong = "valid ones are refused" if ahead_s > 0 else "those that have ended are taken"
    return f"{harm}; tokens and rotated keys end too {when} there, so {wrong}"
