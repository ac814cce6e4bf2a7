"""What is wrong with a cluster, and what to do about it: the rules of `dws doctor`.

What lives here: from what was seen of a cluster to a list of findings. What must
not: looking (cli/doctor.py), printing, and any figure that is not in what was seen.

A *problem* wants somebody to act, or to wait for something that is named. A
*notice* is worth knowing and changes no verdict.
"""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final, Literal

from msgspec import Struct

from dws.addresses import is_loopback, listed, parts_of
from dws.client.apps import App, apps_of
from dws.errors import Refused
from dws.limits import BATCH_MAX_BYTES
from dws.messages import (
    ALIVE,
    AWAY,
    CONTESTED,
    DEAD,
    DRAINING,
    FOLLOWING,
    JOINING,
    SUSPECT,
    BalancerStatus,
    ClusterStatus,
    ServerStatus,
    SilentPair,
)
from dws.places import is_said

#: A server is full that uploads may fill by less than this share of what it could hold, and than a batch.
FREE_SHARE: Final = 0.05
#: More of a process's file descriptors than this share are in use.
FILES_SHARE: Final = 0.8
#: A clock that is further off makes dates of pages wrong for caches. Nothing else depends on clocks.
CLOCK_S: Final = 5.0

#: A server differs from its fair share of what is stored by more than this share.
UNEVEN_SHARE: Final = 0.5
#: A balancer that is further behind the one that leads has to catch up before it can take its place.
BEHIND_ENTRIES: Final = 1_000
#: An app answers more than this share of its requests with 5xx, and these many at least.
FAILED_SHARE: Final = 0.05
_FAILED_MIN: Final = 5
#: States in which a server's copies may be missed.
_NOT_HERE: Final = (DEAD, JOINING, CONTESTED)
#: Pairs of servers that have a finding of their own.
_PAIRS_TOLD: Final = 10
#: Servers that one finding names.
_NAMES_TOLD: Final = 5
#: A server that beats is heard of four times a second.
_SILENT_S: Final = 3.0

_REFUSALS: Final = {
    "wrong-cluster": "start the server with its own cluster's --balancer, or on an empty directory",
    "behind": "the balancer's catalog is an old copy: restore the newest, or start it with --rebuild",
    "stale": "a server's directory is in use twice, or older than the one that it had before",
    "refused": "another server may have its name, or it brings pages of no cluster; see the balancer's log",
    "bad-request": "what it announces is no endpoint; see its --advertise and the balancer's log",
}

_EMPTY_CATALOG: Final = (
    "the balancer's catalog is empty: start it on the directory that it had before, or make a catalog of what"
    " these servers hold with --rebuild"
)
_CLIENTS_ASTRAY: Final = (
    "clients and gateways keep to the cluster that they began with: restart those that are to use this one"
)
#: What a balancer counts of those who were told another cluster.
_OTHER_CLUSTER: Final = "realm"
_STRANGERS: Final = f"refused servers: {_OTHER_CLUSTER}"


class Answer(Struct):
    """What one server's endpoints said when they were asked from here. fault, http_fault: why there was no
    answer; empty if there was. files, files_max: its open file descriptors; 0: not told. clock_s: its clock
    ahead of ours."""

    fault: str = ""
    http_fault: str = ""
    files: int = 0
    files_max: int = 0
    clock_s: float = 0.0


class Seen(Struct):
    """`later` is the status a moment after `status`, so that what still happens shows. answers: by server
    number. balancer: the endpoint that was asked, or several with commas; empty: not told. keyed: whether it
    took a key. hidden: prefix of an app → a page below it. relay: the balancer that passed on what was asked,
    since the one that leads was not reached."""

    status: ClusterStatus
    later: ClusterStatus
    answers: dict[int, Answer] = {}
    balancer: str = ""
    keyed: bool = False
    hidden: dict[str, str] = {}
    relay: str = ""


class Finding(Struct):
    """where: a server's, balancer's or app's name, two servers' joined by "and", or "cluster", "balancer" or
    "balancers"."""

    level: Literal["problem", "notice"]
    code: str
    where: str
    text: str
    next: str


def examine(seen: Seen) -> list[Finding]:
    """All findings, problems first."""
    found = [
        *_servers(seen), *_pairs(seen), *_copies(seen.later), *_apps(seen), *_balancers(seen),
        *_balancer(seen), *_places(seen.later), *_openness(seen),
    ]  # fmt: skip
    return sorted(found, key=lambda finding: finding.level != "problem")


def _problem(code: str, where: str, text: str, step: str) -> Finding:
    return Finding("problem", code, where, text, step)


def _notice(code: str, where: str, text: str, step: str) -> Finding:
    return Finding("notice", code, where, text, step)


def _openness(seen: Seen) -> Iterator[Finding]:
    endpoints = (seen.balancer, *(server.endpoint for server in seen.later.servers))
    if not seen.keyed and (reached := next((each for each in endpoints if not _is_loopback(each)), "")):
        text = f"has no keys: whoever reaches {reached} and the like can read, change and delete every page"
        yield _notice("no-keys", "cluster", text, "let in only who has a key: dws keys --help")


# -- servers -----------------------------------------------------------------------------------


def _servers(seen: Seen) -> Iterator[Finding]:
    told = seen.later
    if not told.servers and (told.refused or told.counters.get(_STRANGERS)):
        return  # why nobody may come is a finding of its own
    if not told.servers:
        yield _problem(
            "no-servers", "cluster", "no web server has ever said hello",
            f"start {told.copies} or more: dws serve webserver --name web-1 --data DIR --balancer …",
        )  # fmt: skip
        return
    names = [server.name for server in told.servers]
    before = {server.number: server for server in seen.status.servers}
    for server in told.servers:
        namesake = names.count(server.name) > 1
        yield from _state(server, namesake, seen)
        yield from _figures(server)
        if answer := seen.answers.get(server.number):
            yield from _limits(server, answer)
            if not (seen.status.log or told.log):
                # Where no balancer leads nobody finds the way there.
                yield from _endpoints(server, answer, before.get(server.number), seen.balancer)
    live = [server for server in told.servers if server.state in (ALIVE, SUSPECT)]
    if len(live) < told.copies:
        yield _problem(
            "too-few-servers", "cluster",
            f"live web servers: {len(live)}, and each page is to be on {told.copies}: puts fail",
            "start the dead ones again, or more of them"
            if any(server.incarnation for server in told.servers)
            else "none has come since the balancer's start: if they run, they look for it at another address",
        )  # fmt: skip
    elif sum(_has_room(server) for server in live) < told.copies:
        room = sorted((server.bytes_free for server in live), reverse=True)[told.copies - 1]
        yield _problem(
            "no-room", "cluster",
            f"no more than {room:,} bytes fit on {told.copies} web servers: larger puts fail",
            "remove pages, raise quotas (--quota), free the disks, or start more web servers",
        )  # fmt: skip
    yield from _spread(told, live)


def _state(server: ServerStatus, namesake: bool, seen: Seen) -> Iterator[Finding]:
    name, heard = server.name, f"last heard {server.last_beat_age_s:,.0f} s ago"
    forget = f"dws node forget {shlex.quote(name)}" + (f" --number {server.number}" if namesake else "")
    if server.state == DEAD and is_emptied(server):
        step = f"if it is not to come back: {forget}"
        yield _notice("drained", name, f"is drained, and stopped: {heard}", step)
        return
    if not server.incarnation and server.state in (DEAD, JOINING):
        yield _absent(server, forget, seen)
    elif server.state == DEAD:
        if namesake:
            text = f"an earlier {name} (number {server.number}) is dead, {heard}; another one has its name"
            yield _problem("dead-namesake", name, text, f"if its disk is lost: {forget}")
        elif server.paused_s:
            yield _notice(
                "paused", name, f"is paused, and away; it is awaited for {server.paused_s:,.0f} s more",
                f"if it will not come back: dws node resume {shlex.quote(name)}",
            )  # fmt: skip
        else:
            step = f"look at its log and start it again on its directory; if it will not come back: {forget}"
            yield _problem("dead", name, f"is dead, {heard}", step)
    elif server.state == CONTESTED and _is_silent(server.number, seen):
        yield _problem(
            "older-directory", name,
            "runs on an older copy of its directory, as from a backup, and is not let in; nothing runs on the"
            " newer one",
            f"if that one is lost: {forget}; it joins then as a new server, with the pages that it has",
        )  # fmt: skip
    elif server.state == CONTESTED:
        yield _problem(
            "duplicate-id", name, "two processes claim its identity; it gets no pages",
            "stop the one that runs on a copy of the directory, and never start it on that copy again",
        )  # fmt: skip
    elif server.state == SUSPECT:
        why = f": {server.note}" if server.note else f", {heard}"
        step = "see whether its process runs and its disk and network answer; it is used again when they do"
        yield _problem("suspect", name, f"is suspect{why}", step)
    elif server.state == JOINING and server.unanswered:
        text = f"the balancer hears of it, and gets no answer at {server.endpoint}: its copies do not count"
        yield _problem("not-reached", name, text, _where_it_is(server.endpoint, "the balancer"))
    elif server.state == JOINING:
        step = "wait; if it stays so, see the balancer's log and its own"
        yield _problem("not-synced", name, "is not in sync yet: its copies do not count", step)
    if server.draining:
        yield _draining(server, seen.later)


def _spread(told: ClusterStatus, live: list[ServerStatus]) -> Iterator[Finding]:
    """Servers that were added later, mostly. Below a batch for each server it does not matter."""
    spread = told.rebalance
    stored = sum(server.bytes_stored for server in live)
    if spread.uneven > UNEVEN_SHARE and not spread.text and not spread.running:
        if stored > len(live) * BATCH_MAX_BYTES:
            text = f"what web servers store differs from their fair shares by up to {spread.uneven:.0%}"
            yield _notice("uneven", "cluster", text, "to spread it: dws rebalance")


def _is_silent(number: int, seen: Seen) -> bool:
    """Whether nothing was heard of the life of it that the balancer follows, at both looks."""
    servers = [server for told in (seen.status, seen.later) for server in told.servers]
    return all(server.last_beat_age_s > _SILENT_S for server in servers if server.number == number)


def _absent(server: ServerStatus, forget: str, seen: Seen) -> Finding:
    """The balancer knows it from its catalog alone."""
    text = f"has not come since the balancer's start, {seen.later.uptime_s:,.0f} s ago"
    if server.state == JOINING:
        return _problem("not-synced", server.name, text, "wait: the balancer has just started")
    here = "" if _is_loopback(seen.balancer) else f", {seen.balancer}"
    step = f"see whether it runs, and whether its --balancer is the address of this one{here}"
    return _problem("dead", server.name, text, f"{step}; if it will not come back: {forget}")


def _is_loopback(endpoints: str) -> bool:
    """Whether only the host itself reaches any of them; also if none is told."""
    return not endpoints or all(is_loopback(parts_of(each)[0]) for each in listed(endpoints))


def _where_it_is(endpoint: str, who: str) -> str:
    """What to do where this one cannot reach a server at the endpoint that it announces."""
    host, _ = parts_of(endpoint)
    if _is_loopback(endpoint):
        return (
            f"only its own host reaches {host}, where nodes listen unless told otherwise: start it with"
            f" --bind, or bind in dws.toml, and an address that {who} reaches"
        )
    return f"see whether its --advertise is an address that {who} reaches, and firewalls on the way"


def is_emptied(server: ServerStatus) -> bool:
    """Whether nothing on a server that is being drained would be missed. What a server holds is known only
    when it was compared: before that, nothing to move says nothing."""
    compared = bool(server.incarnation) and server.state not in (JOINING, CONTESTED)
    return server.draining and compared and not server.to_move


def _draining(server: ServerStatus, told: ClusterStatus) -> Finding:
    name = server.name
    if not server.to_move and not is_emptied(server):
        step = "wait until it is in sync, and do not stop it for good before"
        return _notice("draining", name, "is drained, and what it holds is not known yet", step)
    if server.to_move:
        waits = f", and waits: {told.repair.text}" if told.repair.text else ""
        step = f"wait for the end (`dws status`), or take it back: dws node resume {shlex.quote(name)}"
        return _notice("draining", name, f"is drained: {server.to_move:,} pages to move{waits}", step)
    quoted = shlex.quote(name)
    step = f"stop it, then: dws node forget {quoted}; or take the drain back: dws node resume {quoted}"
    return _notice("drained", name, "is drained and safe to stop", step)


def _figures(server: ServerStatus) -> Iterator[Finding]:
    if server.state in (ALIVE, SUSPECT, DRAINING) and not _has_room(server):
        yield _problem(
            "disk-full", server.name,
            f"{'its disk' if server.disk_full else 'it'} is full: uploads may take {server.bytes_free:,} "
            "bytes more, and larger ones pass it over",
            "free its disk, raise its --quota, or drain it after starting another server",
        )  # fmt: skip
    if server.damaged:
        yield _problem(
            "damaged", server.name, f"{server.damaged:,} damaged records were set aside since its start",
            f"they are copied again from elsewhere; check that disk, and if there are more: dws node drain"
            f" {shlex.quote(server.name)}",
        )  # fmt: skip
    if server.note and server.state in (ALIVE, DRAINING):
        yield _notice("note", server.name, server.note, "the balancer's log says more")


def _has_room(server: ServerStatus) -> bool:
    whole = server.bytes_free + server.bytes_stored
    return server.bytes_free > min(FREE_SHARE * whole, BATCH_MAX_BYTES)


def _endpoints(
    server: ServerStatus, answer: Answer, before: ServerStatus | None, balancer: str
) -> Iterator[Finding]:
    """Of a server that the balancer does not reach either its state says more."""
    if not (answer.fault or answer.http_fault) or server.state not in (ALIVE, DRAINING):
        return
    name = server.name
    if before is None or before.state != server.state or before.incarnation != server.incarnation:
        was = "" if before is None or before.state == server.state else f" ({before.state} before)"
        text = f"came back while it was looked at{was}: that it did not answer from here says nothing"
        yield _notice("came-back", name, text, "run `dws doctor` again; why it was gone is in its log")
        return
    if answer.fault:
        step = "the balancer reaches it: see its --advertise, and firewalls between here and there"
        if _is_loopback(server.endpoint) and not _is_loopback(balancer):
            step = _where_it_is(server.endpoint, "every client")
        yield _problem(
            "unreachable", name, f"{server.endpoint} does not answer from here: {answer.fault}", step
        )
    if answer.http_fault:
        text = f"its HTTP endpoint {server.http_endpoint} does not answer from here: {answer.http_fault}"
        step = "browsers are sent there: see its log, its --advertise, and firewalls"
        yield _problem("http-unreachable", name, text, step)


def _limits(server: ServerStatus, answer: Answer) -> Iterator[Finding]:
    name = server.name
    if answer.files_max and answer.files > FILES_SHARE * answer.files_max:
        text = f"{answer.files:,} of {answer.files_max:,} file descriptors are in use"
        yield _problem(
            "file-limit", name, text, "raise the limit (ulimit -n, LimitNOFILE=) and start it again"
        )
    if abs(answer.clock_s) > CLOCK_S:
        ahead = "ahead of" if answer.clock_s > 0 else "behind"
        text = f"its clock is {abs(answer.clock_s):,.0f} s {ahead} the one here"
        yield _notice("clock", name, text, "set it (NTP): dates that browsers get are wrong; nothing else is")


# -- pairs ---------------------------------------------------------------------------------------


def _pairs(seen: Seen) -> Iterator[Finding]:
    """Servers that cannot talk though the balancer reaches both. What began or ended between the two looks
    may have been a lost connection."""
    before = {_names_of(pair) for pair in seen.status.pairs}
    endpoints = {server.name: server.endpoint for server in seen.later.servers}
    lasting = [pair for pair in seen.later.pairs if _names_of(pair) in before]
    for pair in lasting[:_PAIRS_TOLD]:
        yield _problem(
            "silent-pair", " and ".join(_names_of(pair)),
            "cannot talk, though the balancer reaches both:"
            f" {pair.server} has got no answer from {pair.other} for {pair.age_s:,.0f} s",
            f"see whether firewalls let {pair.server} connect to {endpoints.get(pair.other, pair.other)}, and"
            " packets of any size pass; then the two are used together again by themselves",
        )  # fmt: skip
    if more := lasting[_PAIRS_TOLD:]:
        text = f"{len(more):,} more pairs of web servers cannot talk"
        yield _problem("silent-pair", "cluster", text, "`dws status --json` names them all")


def _names_of(pair: SilentPair) -> tuple[str, str]:
    one, other = sorted((pair.server, pair.other))
    return one, other


# -- copies --------------------------------------------------------------------------------------


def _copies(told: ClusterStatus) -> Iterator[Finding]:
    none, few = told.page_copies[0], told.repair.missing
    if any(server.draining for server in told.servers):
        # Copies on a server that is being drained are not lost: that they move has a notice of its own.
        few = min(few, sum(told.page_copies[1 : min(3, told.copies)]))
    here = {server.name for server in told.servers if server.state not in _NOT_HERE}
    absent = [
        f"the earlier {server.name}" if server.name in here else server.name
        for server in told.servers
        if server.state in _NOT_HERE
    ]
    where = f"; not here: {', '.join(absent)}" if absent else ""
    if none:
        yield _problem(
            "no-copy", "cluster", f"{none:,} pages have no live copy and cannot be read{where}",
            "bring back the servers that are not here: `dws stat NAME` tells who held a page",
        )  # fmt: skip
    if few:
        yield _problem(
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
        yield _notice(
            "too-near", "cluster", f"{apart.too_near:,} pages have copies that could lie farther apart",
            f"moving them waits: {apart.text}" if apart.text else f"wait: they are being moved{left}",
        )  # fmt: skip
    staying = [server for server in told.servers if server.state != DEAD and not server.draining]
    without = [server.name for server in staying if not is_said(server.place)]
    if 0 < len(without) < len(staying):
        more = f" and {len(without) - _NAMES_TOLD:,} more" if len(without) > _NAMES_TOLD else ""
        yield _notice(
            "no-place", "cluster",
            f"some web servers have a place, but not {', '.join(without[:_NAMES_TOLD])}{more}: a host without"
            " one counts as a region of its own, so all copies of a page may lie in one true region",
            "start each with --place, or with place in dws.toml",
        )  # fmt: skip


# -- apps ----------------------------------------------------------------------------------------


def _apps(seen: Seen) -> Iterator[Finding]:
    apps = apps_of(seen.later.apps)
    before = {(app.prefix, app.name, app.app): app for app in apps_of(seen.status.apps)}
    # Which app gets the requests to a prefix.
    serving = {app.prefix: app for app in apps if app.live and not (app.text or app.draining)}
    for app in apps:
        name, other = app.name, serving.get(app.prefix)
        if not app.live and other is None:
            step = "look at its log and start it again"
            yield _problem("app-dead", name, f"no process of it is alive: nobody answers {app.prefix}", step)
        elif app.live and app.text:
            text, step = f"gets no requests: {app.text}", "start it at another prefix (--at)"
            if other is not None:
                text = f"gets no requests: {other.name} ({other.app}) has {app.prefix}"
                step = f"to have it take over: dws node drain {shlex.quote(other.name)}; or {step}"
            yield _problem("app-unused", name, text, step)
        elif app.draining:
            yield _drained_app(app)
        yield from _failures(app, before.get((app.prefix, name, app.app), app))
    for prefix, page in sorted(seen.hidden.items()):
        if prefix in serving:
            yield _notice(
                "hidden-pages", serving[prefix].name,
                f"answers all that is below {prefix}: visitors do not see the pages there, such as {page}",
                "nothing, if the app keeps its data there; else start it at another prefix (--at)",
            )  # fmt: skip


def _drained_app(app: App) -> Finding:
    back = f"dws node resume {shlex.quote(app.name)}"
    if app.is_emptied:
        step = f"stop it, or take the drain back: {back}"
        return _notice("drained", app.name, "is drained and safe to stop", step)
    step = f"wait for the end (`dws status`), or take it back: {back}"
    return _notice("draining", app.name, f"is drained: {app.busy:,} requests left", step)


def _failures(app: App, before: App) -> Iterator[Finding]:
    """What still happens is a problem; what happened once is worth knowing."""
    failed, served = app.failed - before.failed, app.served - before.served
    if failed >= _FAILED_MIN and failed > FAILED_SHARE * served:
        text = f"{failed:,} of its last {served:,} answers were errors of its own (5xx)"
        yield _problem("app-failing", app.name, text, "its log says why")
    elif app.failed >= _FAILED_MIN and app.failed > FAILED_SHARE * app.served:
        text = f"{app.failed:,} of its {app.served:,} answers were errors of its own (5xx)"
        yield _notice("app-failed", app.name, text, "its log says why")


# -- the balancers -----------------------------------------------------------------------------------


def _balancers(seen: Seen) -> Iterator[Finding]:
    """Of several: which are not there, and whether another one could lead."""
    told = seen.later
    if told.log:
        yield _problem(
            "shared-log", "balancers", f"uploads and lookups wait: {told.log}",
            "`etcdctl endpoint health --cluster` shows what is ill there; when that is mended, balancers"
            " go on by themselves",
        )  # fmt: skip
        return  # whoever leads hears of the others by that log alone
    if seen.relay:
        yield _problem(
            "leader-not-reached", "balancers", relay_text(told.balancers, seen.relay),
            f"let this host reach {told.balancers[0].endpoint}, and the two ports after it: see firewalls",
        )  # fmt: skip
    here = {each.name for each in told.balancers if each.state != AWAY}
    for each in told.balancers:
        if each.state == AWAY:
            yield _away(each, each.name in here)
    before = {each.endpoint: each.behind for each in seen.status.balancers}
    followers = [each for each in told.balancers if each.state == FOLLOWING]
    for each in followers:
        if min(each.behind, before.get(each.endpoint, 0)) > BEHIND_ENTRIES:
            yield _problem(
                "balancer-behind", each.name,
                f"follows, and is {each.behind:,} entries behind: until it has them it cannot lead",
                "wait; if it stays behind, see its log, and give it more CPU or a faster disk",
            )  # fmt: skip
    if told.balancers and not followers:
        leads = told.balancers[0].name
        yield _problem(
            "no-standby", "balancers", f"only {leads} is there: if it dies, no other one can lead",
            "start the others, with the same --peers",
        )  # fmt: skip


def relay_text(balancers: Sequence[BalancerStatus], relay: str) -> str:
    """Who cannot be reached from here, and who helps. The one that leads tells of itself first."""
    names = {each.endpoint: each.name for each in balancers}
    way = names.get(relay, relay)
    return f"{balancers[0].name} leads, and cannot be reached from here: asked by way of {way}"


def _away(balancer: BalancerStatus, has_namesake: bool) -> Finding:
    heard = f"last heard of {balancer.heard_age_s:,.0f} s ago"
    if has_namesake:
        text = f"is here, and away from {balancer.endpoint}: {heard}"
        step = "nothing, if it has another address now; or give each balancer a --name of its own"
        return _notice("balancer-moved", balancer.name, text, step)
    step = "look at its log and start it again; one that is gone for good is forgotten after a day"
    return _problem("balancer-away", balancer.name, f"is away from {balancer.endpoint}: {heard}", step)


def _balancer(seen: Seen) -> Iterator[Finding]:
    before, after = seen.status.counters, seen.later.counters
    for name, count in sorted(after.items()):
        kind, colon, what = name.partition(": ")
        rising = count > before.get(name, 0)
        if not colon or not count:
            continue
        if kind == "hello refused":
            yield _refused(what, count, rising, seen.later)
        elif kind in ("refused servers", "refused clients"):
            who = kind.removeprefix("refused ")
            if what == _OTHER_CLUSTER:
                text = f"{count:,} messages of {who} that belong to another cluster were refused"
                step = _REFUSALS["wrong-cluster"] if who == "servers" else _CLIENTS_ASTRAY
                step = step if seen.later.pages else _EMPTY_CATALOG
                yield _counted("frames-refused", text, step, rising)
                continue
            text = f"{count:,} frames of {who} were no requests ({what})"
            step = f"some {who} speak another version, belong to another cluster, or have the wrong port"
            yield _counted("frames-refused", text, step, rising)
        elif kind == "impossible":
            text = f"servers told {count:,} times of {what}, which was passed over"
            yield _counted("impossible", text, "the balancer's log names them; update or drain them", rising)
    asleep = after.get("heartbeat asleep", 0)
    if asleep:
        text = f"it was without CPU for a while, {asleep:,} times; nobody was declared dead for it"
        yield _notice("starved", "balancer", text, "give it more CPU, or fewer neighbours")


def _refused(code: str, count: int, rising: bool, told: ClusterStatus) -> Finding:
    step = _REFUSALS.get(code, "the balancer's log says which server, and why")
    who = [server for server in told.refused if server.code == code]
    bring = sum(server.pages for server in who)
    if bring and not told.pages:
        step = _EMPTY_CATALOG
    elif code == Refused.code and who:
        step = who[0].text
    names = f" of {', '.join(server.name for server in who)}" if who else " of servers"
    text = f"{count:,} hellos{names} were refused ({code})"
    if bring:
        text += f", with {bring:,} pages"
    return _counted("hello-refused", text, step, rising)


def _counted(code: str, text: str, step: str, rising: bool) -> Finding:
    """What still happens is a problem; what happened once since the balancer's start is worth knowing."""
    if rising:
        return _problem(code, "balancer", f"{text}, and there are more", step)
    return _notice(code, "balancer", f"{text} since its start", step)
