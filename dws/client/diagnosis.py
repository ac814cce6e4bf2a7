"""The rules of `dws doctor`, which turn observations of a cluster into findings. They perform no I/O.

The rules for balancers are in doctor_balancers.py, and those for rejected keys are in doctor_keys.py.
"""

import shlex
from collections.abc import Iterator
from typing import Final

from dws.addresses import is_loopback, listed, parts_of
from dws.client.apps import App, apps_of
from dws.client.balancer_findings import STRANGERS, of_balancers
from dws.client.findings import Answer, Finding, Seen, notice, problem
from dws.client.key_findings import COPY_KEYS, key_findings, may_be_locked_out
from dws.limits import BATCH_MAX_BYTES
from dws.messages import (
    ALIVE,
    CONTESTED,
    DEAD,
    DRAINING,
    JOINING,
    SUSPECT,
    ClusterStatus,
    ServerStatus,
    SilentPair,
)
from dws.places import is_said

__all__ = ["Answer", "Finding", "Seen", "examine", "is_emptied"]

#: A server is full (a problem) if its free space is below both this fraction of its capacity and one batch.
FREE_SHARE: Final = 0.05
#: A notice suggests rebalancing if a server's data differs from its fair share by more than this fraction.
UNEVEN_SHARE: Final = 0.5
#: An app is reported if more than this fraction of its responses, and at least `_FAILED_MIN`, are 5xx.
FAILED_SHARE: Final = 0.05
_FAILED_MIN: Final = 5
#: Server states in which the server's copies are unavailable.
_NOT_HERE: Final = (DEAD, JOINING, CONTESTED)
#: Maximum number of partitioned server pairs that get their own finding. The rest are only counted.
_PAIRS_TOLD: Final = 10
#: Maximum number of server names listed in one finding.
_NAMES_TOLD: Final = 5
#: A server counts as silent after this long without a heartbeat. It normally sends four per second.
_SILENT_S: Final = 3.0

#: It is a problem if a server uses more than this fraction of its file descriptor limit.
FILES_SHARE: Final = 0.8
#: A clock that differs from this host's by more than this gets a notice.
CLOCK_S: Final = 5.0
#: A larger clock skew is a problem on a node whose clock expires pages (the leader), or keys and tokens.
CLOCK_PROBLEM_S: Final = 300.0
#: A certificate that expires within this many days gets a notice. Renewal usually happens 30 days before
#: expiry, so it has probably failed.
CERTIFICATE_DAYS: Final = 21
_DAY_S: Final = 86_400

_KEYS_FIRST: Final = "the balancer is refusing keys, which may be the cause: solve that problem first"


def examine(seen: Seen) -> list[Finding]:
    """Return all findings for the observed cluster, with problems before notices."""
    found = [
        *key_findings(seen), *_servers(seen), *_pairs(seen), *_copies(seen.later), *_apps(seen),
        *of_balancers(seen), *_hosts(seen), *seen.of_sites, *_places(seen.later), *_openness(seen),
    ]  # fmt: skip
    return sorted(found, key=lambda finding: finding.level != "problem")


def _openness(seen: Seen) -> Iterator[Finding]:
    endpoints = (seen.balancer, *(server.endpoint for server in seen.later.servers))
    if not seen.keyed and (reached := next((each for each in endpoints if not _is_loopback(each)), "")):
        text = f"has no keys: whoever reaches {reached} and the like can read, change and delete every page"
        yield notice("no-keys", "cluster", text, "let in only who has a key: dws keys --help")


# -- servers -----------------------------------------------------------------------------------


def _servers(seen: Seen) -> Iterator[Finding]:
    told = seen.later
    if not told.servers and (told.refused or told.counters.get(STRANGERS) or may_be_locked_out(seen)):
        return  # another finding explains why the servers are rejected
    if not told.servers:
        yield problem(
            "no-servers", "cluster", "no web server has ever said hello",
            f"start {told.copies} or more: dws serve webserver --name web-1 --data DIR --balancer …",
        )  # fmt: skip
        return
    names = [server.name for server in told.servers]
    before = {server.number: server for server in seen.status.servers}
    for server in told.servers:
        namesake = names.count(server.name) > 1
        answer = seen.answers.get(server.number)
        if answer and answer.rejects_key:
            text = "runs, but rejects a key that the balancer accepts: its keys file is missing or different"
            yield problem("keys-differ", server.name, text, COPY_KEYS)
        # The keys explain why such a server is absent; its state would suggest another cause.
        if not (answer and answer.rejects_key and server.state in (DEAD, JOINING)):
            yield from _state(server, namesake, seen)
        yield from _figures(server)
        # Without a leader, the probe cannot look up the server's endpoint, so its failure means nothing.
        if answer and not answer.rejects_key and not (seen.status.log or told.log):
            yield from _endpoints(server, answer, before.get(server.number), seen.balancer)
    live = [server for server in told.servers if server.state in (ALIVE, SUSPECT)]
    if len(live) < told.copies:
        if may_be_locked_out(seen):
            step = _KEYS_FIRST
        elif any(server.incarnation for server in told.servers):
            step = "start the dead ones again, or more of them"
        else:
            step = (
                "none has come since the balancer's start: if they run, they look for it at another address"
            )
        text = f"live web servers: {len(live)}, and each page is to be on {told.copies}: puts fail"
        yield problem("too-few-servers", "cluster", text, step)
    elif sum(_has_room(server) for server in live) < told.copies:
        room = sorted((server.bytes_free for server in live), reverse=True)[told.copies - 1]
        full = [server for server in live if not _has_room(server)]
        quotas = "" if all(server.disk_full for server in full) else "raise --quota where disks have room, "
        yield problem(
            "no-room", "cluster",
            f"no more than {room:,} bytes fit on {told.copies} web servers: larger puts fail",
            f"remove pages, {quotas}free the disks, or start more web servers",
        )  # fmt: skip
    yield from _spread(told, live)


def _state(server: ServerStatus, namesake: bool, seen: Seen) -> Iterator[Finding]:
    name, heard = server.name, f"last heard {server.last_beat_age_s:,.0f} s ago"
    forget = f"dws node forget {shlex.quote(name)}" + (f" --number {server.number}" if namesake else "")
    if server.state == DEAD and is_emptied(server):
        step = f"if it is not to come back: {forget}"
        yield notice("drained", name, f"is drained, and stopped: {heard}", step)
        return
    if not server.incarnation and server.state in (DEAD, JOINING):
        yield _absent(server, forget, seen)
    elif server.state == DEAD:
        if namesake:
            text = f"an earlier {name} (number {server.number}) is dead, {heard}; another one has its name"
            yield problem("dead-namesake", name, text, f"if its disk is lost: {forget}")
        elif server.paused_s:
            yield notice(
                "paused", name, f"is paused, and away; it is awaited for {server.paused_s:,.0f} s more",
                f"if it will not come back: dws node resume {shlex.quote(name)}",
            )  # fmt: skip
        else:
            yield _dead(server, forget, seen)
    elif server.state == CONTESTED and _is_silent(server.number, seen):
        yield problem(
            "older-directory", name,
            "runs on an older copy of its directory, as from a backup, and is not let in; nothing runs on the"
            " newer one",
            f"if that one is lost: {forget}; it joins then as a new server, with the pages that it has",
        )  # fmt: skip
    elif server.state == CONTESTED:
        yield problem(
            "duplicate-id", name, "two processes claim its identity; it gets no pages",
            "stop the one that runs on a copy of the directory, and never start it on that copy again",
        )  # fmt: skip
    elif server.state == SUSPECT:
        why = f": {server.note}" if server.note else f", {heard} by {_judge(seen)}"
        step = "see whether its process runs and its disk and network answer; it is used again when they do"
        yield problem("suspect", name, f"is suspect{why}", step)
    elif server.state == JOINING and server.unanswered:
        text = f"the balancer hears of it, and gets no answer at {server.endpoint}: its copies do not count"
        yield problem("not-reached", name, text, _where_it_is(server.endpoint, "the balancer"))
    elif server.state == JOINING:
        step = "wait; if it stays so, see the balancer's log and its own"
        yield problem("not-synced", name, "is not in sync yet: its copies do not count", step)
    if server.draining:
        yield _draining(server, seen.later)


def _judge(seen: Seen) -> str:
    return f"the balancer {seen.leader}" if seen.later.balancers else "the balancer"


def _dead(server: ServerStatus, forget: str, seen: Seen) -> Finding:
    """Return the finding for a dead server. The balancer cannot distinguish a crash from a network failure.
    """
    text = f"counts as dead: {_judge(seen)} last heard it {server.last_beat_age_s:,.0f} s ago"
    answer = seen.answers.get(server.number)
    if answer is not None and not answer.fault and may_be_locked_out(seen):
        return problem("dead", server.name, text, _KEYS_FIRST)
    # A successful probe proves nothing if the server went silent only afterwards.
    if answer is not None and not answer.fault and _is_silent(server.number, seen):
        return problem(
            "dead", server.name, f"{text}; but it runs, and answers from here",
            f"see its log, and the line and firewalls between {server.endpoint} and that balancer's three"
            " ports; it comes back by itself",
        )  # fmt: skip
    if answer is not None and answer.fault:
        text += ", and it does not answer from here either"
    return problem(
        "dead", server.name, text,
        "see on its host whether it runs: if so, mend the line to it; if not, look at its log and start it"
        f" again on its directory; if it will not come back: {forget}",
    )  # fmt: skip


def _spread(told: ClusterStatus, live: list[ServerStatus]) -> Iterator[Finding]:
    """Yield a notice if data is unevenly spread, unless the servers average less than one batch each."""
    spread = told.rebalance
    stored = sum(server.bytes_stored for server in live)
    if spread.uneven > UNEVEN_SHARE and not spread.text and not spread.running:
        if stored > len(live) * BATCH_MAX_BYTES:
            text = f"what web servers store differs from their fair shares by up to {spread.uneven:.0%}"
            yield notice("uneven", "cluster", text, "to spread it: dws rebalance")


def _is_silent(number: int, seen: Seen) -> bool:
    """Return True if both status samples show no recent heartbeat from the server's accepted incarnation."""
    servers = [server for told in (seen.status, seen.later) for server in told.servers]
    return all(server.last_beat_age_s > _SILENT_S for server in servers if server.number == number)


def _absent(server: ServerStatus, forget: str, seen: Seen) -> Finding:
    """Return the finding for a server that is in the catalog but has not connected to this balancer."""
    text = f"has not come since the balancer's start, {seen.later.uptime_s:,.0f} s ago"
    if server.state == JOINING:
        return problem("not-synced", server.name, text, "wait: the balancer has just started")
    if may_be_locked_out(seen):
        return problem("dead", server.name, text, _KEYS_FIRST)
    here = "" if _is_loopback(seen.balancer) else f", {seen.balancer}"
    step = f"see whether it runs, and whether its --balancer is the address of this one{here}"
    return problem("dead", server.name, text, f"{step}; if it will not come back: {forget}")


def _is_loopback(endpoints: str) -> bool:
    """Return True if all the comma-separated endpoints are loopback addresses, or if there are none."""
    return not endpoints or all(is_loopback(parts_of(each)[0]) for each in listed(endpoints))


def _where_it_is(endpoint: str, who: str) -> str:
    """Return the remedy for a server whose advertised endpoint is unreachable for `who`."""
    host, _ = parts_of(endpoint)
    if _is_loopback(endpoint):
        return (
            f"only its own host reaches {host}, where nodes listen unless told otherwise: start it with"
            f" --bind, or bind in dws.toml, and an address that {who} reaches"
        )
    return f"see whether its --advertise is an address that {who} reaches, and firewalls on the way"


def is_emptied(server: ServerStatus) -> bool:
    """Return True if a draining server has no pages left that the cluster needs.

    The server must have synced with the balancer first. Before that, `to_move == 0` only means "unknown".
    """
    compared = bool(server.incarnation) and server.state not in (JOINING, CONTESTED)
    return server.draining and compared and not server.to_move


def _draining(server: ServerStatus, told: ClusterStatus) -> Finding:
    name = server.name
    if not server.to_move and not is_emptied(server):
        step = "wait until it is in sync, and do not stop it for good before"
        return notice("draining", name, "is drained, and what it holds is not known yet", step)
    if server.to_move:
        waits = f", and waits: {told.repair.text}" if told.repair.text else ""
        step = f"wait for the end (`dws status`), or take it back: dws node resume {shlex.quote(name)}"
        return notice("draining", name, f"is drained: {server.to_move:,} pages to move{waits}", step)
    quoted = shlex.quote(name)
    step = f"stop it, then: dws node forget {quoted}; or take the drain back: dws node resume {quoted}"
    return notice("drained", name, "is drained and safe to stop", step)


def _figures(server: ServerStatus) -> Iterator[Finding]:
    if server.state in (ALIVE, SUSPECT, DRAINING) and not _has_room(server):
        quota = "" if server.disk_full else "raise its --quota if the disk has room, "
        yield problem(
            "disk-full", server.name,
            f"{'its disk' if server.disk_full else 'it'} is full: uploads may take {server.bytes_free:,} "
            "bytes more, and larger ones pass it over",
            f"free its disk, {quota}or drain it after starting another server",
        )  # fmt: skip
    if server.damaged:
        yield problem(
            "damaged", server.name, f"{server.damaged:,} damaged records were set aside since its start",
            f"they are copied again from elsewhere; check that disk, and if there are more: dws node drain"
            f" {shlex.quote(server.name)}",
        )  # fmt: skip
    if server.note and server.state in (ALIVE, DRAINING):
        yield notice("note", server.name, server.note, "the balancer's log says more")


def _has_room(server: ServerStatus) -> bool:
    whole = server.bytes_free + server.bytes_stored
    return server.bytes_free > min(FREE_SHARE * whole, BATCH_MAX_BYTES)


def _endpoints(
    server: ServerStatus, answer: Answer, before: ServerStatus | None, balancer: str
) -> Iterator[Finding]:
    """Yield findings for a server that the balancer considers healthy but that this host cannot reach."""
    if not (answer.fault or answer.http_fault) or server.state not in (ALIVE, DRAINING):
        return
    name = server.name
    if before is None or before.state != server.state or before.incarnation != server.incarnation:
        was = "" if before is None or before.state == server.state else f" ({before.state} before)"
        text = f"came back while it was looked at{was}: that it did not answer from here says nothing"
        yield notice("came-back", name, text, "run `dws doctor` again; why it was gone is in its log")
        return
    if answer.fault:
        step = "the balancer reaches it: see its --advertise, and firewalls between here and there"
        if _is_loopback(server.endpoint) and not _is_loopback(balancer):
            step = _where_it_is(server.endpoint, "every client")
        yield problem(
            "unreachable", name, f"{server.endpoint} does not answer from here: {answer.fault}", step
        )
    if answer.http_fault:
        text = f"its HTTP endpoint {server.http_endpoint} does not answer from here: {answer.http_fault}"
        step = "browsers are sent there: see its log, its --advertise, and firewalls"
        yield problem("http-unreachable", name, text, step)


# -- pairs ---------------------------------------------------------------------------------------


def _pairs(seen: Seen) -> Iterator[Finding]:
    """Yield a problem for each pair of servers that cannot reach each other, though the balancer can.

    A pair must appear in both status samples, because a brief failure may be just a dropped connection.
    """
    before = {_names_of(pair) for pair in seen.status.pairs}
    endpoints = {server.name: server.endpoint for server in seen.later.servers}
    lasting = [pair for pair in seen.later.pairs if _names_of(pair) in before]
    for pair in lasting[:_PAIRS_TOLD]:
        yield problem(
            "silent-pair", " and ".join(_names_of(pair)),
            "cannot talk, though the balancer reaches both:"
            f" {pair.server} has got no answer from {pair.other} for {pair.age_s:,.0f} s",
            f"see whether firewalls let {pair.server} connect to {endpoints.get(pair.other, pair.other)}, and"
            " packets of any size pass; then the two are used together again by themselves",
        )  # fmt: skip
    if more := lasting[_PAIRS_TOLD:]:
        text = f"{len(more):,} more pairs of web servers cannot talk"
        yield problem("silent-pair", "cluster", text, "`dws status --json` names them all")


def _names_of(pair: SilentPair) -> tuple[str, str]:
    one, other = sorted((pair.server, pair.other))
    return one, other


# -- copies --------------------------------------------------------------------------------------


def _copies(told: ClusterStatus) -> Iterator[Finding]:
    none, few = told.page_copies[0], told.repair.missing
    if any(server.draining for server in told.servers):
        # Copies on a draining server are not lost, and the drain has its own notice.
        few = min(few, sum(told.page_copies[1 : min(3, told.copies)]))
    here = {server.name for server in told.servers if server.state not in _NOT_HERE}
    absent = [
        f"the earlier {server.name}" if server.name in here else server.name
        for server in told.servers
        if server.state in _NOT_HERE
    ]
    where = f"; not here: {', '.join(absent)}" if absent else ""
    if none:
        yield problem(
            "no-copy", "cluster", f"{none:,} pages have no live copy and cannot be read{where}",
            "bring back the servers that are not here: `dws stat NAME` tells who held a page",
        )  # fmt: skip
    if few:
        yield problem(
            "too-few-copies", "cluster", f"{few:,} pages have fewer live copies than wanted{where}",
            _repair_step(told),
        )  # fmt: skip


def _repair_step(told: ClusterStatus) -> str:
    repair = told.repair
    if repair.text:
        return f"repair waits: {repair.text}"
    if repair.left_s >= 0:
        return f"wait: repair copies them, {repair.pages_s:,.0f} pages/s, about {repair.left_s:,.0f} s left"
    return "wait: repair begins"


def _places(told: ClusterStatus) -> Iterator[Finding]:
    apart = told.separation
    if apart.too_near:
        left = f", about {apart.left_s:,.0f} s left" if apart.left_s >= 0 else ""
        yield notice(
            "too-near", "cluster", f"{apart.too_near:,} pages have copies that could lie farther apart",
            f"moving them waits: {apart.text}" if apart.text else f"wait: they are being moved{left}",
        )  # fmt: skip
    staying = [server for server in told.servers if server.state != DEAD and not server.draining]
    without = [server.name for server in staying if not is_said(server.place)]
    if 0 < len(without) < len(staying):
        more = f" and {len(without) - _NAMES_TOLD:,} more" if len(without) > _NAMES_TOLD else ""
        yield notice(
            "no-place", "cluster",
            f"some web servers have a place, but not {', '.join(without[:_NAMES_TOLD])}{more}: a host without"
            " one counts as a region of its own, so all copies of a page may lie in one true region",
            "start each with --place, or with place in dws.toml",
        )  # fmt: skip


# -- apps ----------------------------------------------------------------------------------------


def _apps(seen: Seen) -> Iterator[Finding]:
    apps = apps_of(seen.later.apps)
    before = {(app.prefix, app.name, app.app): app for app in apps_of(seen.status.apps)}
    # The app that receives the requests for each prefix.
    serving = {app.prefix: app for app in apps if app.live and not (app.text or app.draining)}
    for app in apps:
        name, other = app.name, serving.get(app.prefix)
        if not app.live and other is None:
            step = "look at its log and start it again"
            yield problem("app-dead", name, f"no process of it is alive: nobody answers {app.prefix}", step)
        elif app.live and app.text:
            text, step = f"gets no requests: {app.text}", "start it at another prefix (--at)"
            if other is not None:
                text = f"gets no requests: {other.name} ({other.app}) has {app.prefix}"
                step = f"to have it take over: dws node drain {shlex.quote(other.name)}; or {step}"
            yield problem("app-unused", name, text, step)
        elif app.draining:
            yield _drained_app(app)
        yield from _failures(app, before.get((app.prefix, name, app.app), app))
    for prefix, page in sorted(seen.hidden.items()):
        if prefix in serving:
            yield notice(
                "hidden-pages", serving[prefix].name,
                f"answers all that is below {prefix}: visitors do not see the pages there, such as {page}",
                "nothing, if the app keeps its data there; else start it at another prefix (--at)",
            )  # fmt: skip


def _drained_app(app: App) -> Finding:
    back = f"dws node resume {shlex.quote(app.name)}"
    if app.is_emptied:
        step = f"stop it, or take the drain back: {back}"
        return notice("drained", app.name, "is drained and safe to stop", step)
    step = f"wait for the end (`dws status`), or take it back: {back}"
    return notice("draining", app.name, f"is drained: {app.busy:,} requests left", step)


def _failures(app: App, before: App) -> Iterator[Finding]:
    """Yield a problem if an app is returning many 5xx responses now, or a notice if it did so earlier."""
    failed, served = app.failed - before.failed, app.served - before.served
    if failed >= _FAILED_MIN and failed > FAILED_SHARE * served:
        text = f"{failed:,} of its last {served:,} answers were errors of its own (5xx)"
        yield problem("app-failing", app.name, text, "its log says why")
    elif app.failed >= _FAILED_MIN and app.failed > FAILED_SHARE * app.served:
        text = f"{app.failed:,} of its {app.served:,} answers were errors of its own (5xx)"
        yield notice("app-failed", app.name, text, "its log says why")


def _hosts(seen: Seen) -> Iterator[Finding]:
    """Yield findings about the nodes' file descriptors, TLS certificates and clocks."""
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
    """Yield findings about clock skew. If all nodes agree, the local clock may be wrong, so none is blamed.

    Each item of `clocks` is a node's name, the seconds by which it is ahead, and whether it is the leader.
    """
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
