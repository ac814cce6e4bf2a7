"""Plans, checks, writes and audits a change of the configuration, whoever has asked for it.

A caller reads the `World`, computes the records that it wants, and passes them to `change`. The whole plan is
reviewed before anything is written. An ordinary plan is one atomic write. A larger one takes several, in the
order of the plan, so an interruption leaves nothing exposed.
"""

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from itertools import groupby
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dws.config.change import ADD, KEEP, MARK, REMOVE, Change, World, opens_more, removed
from dws.config.consistency import completed, new_relays
from dws.config.entries import entries_for
from dws.config.guard_review import GuardReview
from dws.config.marks import marked_records
from dws.config.review import Review, Step
from dws.config.views import details_of, name_of
from dws.errors import IntegrityError, NotFound, Refused, Unavailable
from dws.hazards import NO_CONSENT, Consent, Hazard, Unsafe, unaccepted
from dws.protocol.messages import FORBIDDEN
from dws.protocol.names import ROSTER_PAGE
from dws.routing.proxies import all_relayed, without_proxy
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.calls import ClientCalls
from dws.sdk.transport.hosts_behind import require_in_force
from dws.tenancy.config import ClusterConfig
from dws.tenancy.proxies import lists_hosts
from dws.tenancy.proxy_health import ProxyInfo, proxy_info
from dws.tenancy.records import AccessKey, Bucket, Domain, Proxy, SitePassword, extra_of, page_of, record_kind
from dws.tenancy.records.domains import split_domain

#: A batch has at most 1 MiB of metadata, and a record or an audit entry takes up to 4 KiB.
_BATCH_PAGES: Final = 200
#: How long a change waits for the gateways to try the upstreams.
_TRIAL_S: Final = 8.0
#: How long a change waits for the first heartbeat of a host's gateway.
_HEARTBEAT_S: Final = 4.0
_POLL_S: Final = 0.2

_is_planning: Final = ContextVar("is_planning", default=False)


class AppliedChange(Struct, frozen=True):
    """One record that a plan changes.

    Attributes:
        action: "add", "change", "remove", or "mark" for a record that already matches the file.
        kind: The command that manages the record, such as "domain" or "access-key".
        details: The keys that the record loses and gets, as the lines of a diff.
    """

    action: str
    kind: str
    name: str
    details: tuple[str, ...] = ()


class Applied(Struct, frozen=True):
    """The result of `dws.apply`. Only a dry run has `hazards`: those that would stop the real run."""

    name: str
    changes: tuple[AppliedChange, ...]
    dry_run: bool = False
    hazards: tuple[Hazard, ...] = ()


class Plan(NamedTuple):
    """The reviewed steps of a change, and the hazards that its author has not accepted.

    `marked` has the records of the addresses that the change would close, with the marks that prevent it.
    """

    world: World
    steps: list[Step]
    hazards: list[Hazard]
    marked: Sequence[Domain | Bucket] = ()

    @property
    def changes(self) -> list[Change]:
        return [change for step in self.steps for change in step.changes]

    def shown(self, name: str = "", *, dry_run: bool = False) -> Applied:
        """Return the plan for people to read. It leaves out internal records, which have no command."""
        changes = (it for it in self.changes if it.action != KEEP and record_kind(it.page).subject)
        shown = (
            AppliedChange(
                it.action, record_kind(it.page).subject, name_of(it.new or it.old), tuple(details_of(it))
            )
            for it in changes
        )
        return Applied(name, tuple(shown), dry_run, tuple(self.hazards))


class Done(NamedTuple):
    """The changes as they were stored, and what the gateways found out about the changed proxies."""

    changes: list[Change]
    proxies: list[ProxyInfo]

    def stored(self, change: Change) -> Any:
        """Return the record that one of the changes has left."""
        return next((it.new for it in self.changes if it.page == change.page), change.new)


class _Planned(Exception):
    """Ends a call that `plan_of` runs, before its first write."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan


async def read_world(client: ClientCalls, hosts: Sequence[str] | None = None) -> World:
    """Return the state on which a change is based.

    Args:
        hosts: Give the gateways of these hosts, or of all if it is empty, a few seconds to start. A change
            that assigns upstreams to hosts needs that.
    """
    status, deadline = await client.status(), time.monotonic() + _HEARTBEAT_S
    if hosts is not None and not lists_hosts(status, hosts) and await client.internal.record(ROSTER_PAGE):
        while not lists_hosts(status, hosts) and time.monotonic() < deadline:
            await client.internal.runner.sleep(_POLL_S)
            status = await client.status()
    balancers = client.internal.runner.balancers
    # Through the tunnel, the client knows only its own end of it.
    endpoints = () if balancers.bridge else (balancers.endpoint, *balancers.others)
    return World(await client.internal.config(), status, time.time(), endpoints)


async def change(
    client: ClientCalls, world: World, changes: list[Change], by: str = "", consent: Consent = NO_CONSENT,
    *, awaits_hosts: bool = True,
) -> Done:  # fmt: skip
    """Make some changes. Raises Unsafe for a hazard, Conflict if a record has just changed, or NotInForce.

    Args:
        by: The author in the audit log.
        awaits_hosts: False to succeed even if a host that is away lacks a new protection.
    """
    plan = await reviewed(client, world, completed(world, changes), by, consent)
    if plan.marked and not plan.hazards:
        # The author has accepted that these addresses stay open, which from now on takes their marks.
        asked = {it.page: it for it in changes}
        for record in plan.marked:
            own = asked.get(page_of(record)) or Change.to(world.config, record)
            asked[own.page] = own._replace(new=record, is_implied=False).classified(world.config)
        plan = await reviewed(client, world, completed(world, list(asked.values())), by, consent)
    if _is_planning.get():
        raise _Planned(plan)
    contents = await write(client, plan, by)
    # Repeating a protection waits again for the hosts that lacked it.
    repeated = [it for it in changes if it.action == KEEP]
    return await conclude(client, plan, contents, by, repeated, awaits_hosts=awaits_hosts)


async def plan_of(call: Awaitable[object]) -> Applied:
    """Return what a coroutine of a client would change, without changing anything.

    The coroutine must not have started, and its first write must be a call of `change`.
    """
    token = _is_planning.set(True)
    try:
        await call
    except _Planned as planned:
        return planned.plan.shown(dry_run=True)
    finally:
        _is_planning.reset(token)
    return Applied("", (), dry_run=True)


async def reviewed(
    client: ClientCalls, world: World, changes: list[Change], by: str, consent: Consent
) -> Plan:
    """Return the plan for the result of `completed`."""
    review, steps, hazards = Review(client, world, changes, by), [], []
    for each in changes:
        steps.append(step := await review.step(each))
        folder = f"/{each.new.name}" if isinstance(each.new, Bucket) else getattr(each.new, "prefix", "")
        hazards += unaccepted(step.hazards, consent.within(folder))
    guards = GuardReview(client, world.config, review.result(), (it for step in steps for it in step.changes))
    found = await guards.findings()
    # A deploy has reviewed its domains before it stored their files.
    if not any(it.host and it.is_reviewed for it in changes):
        hazards += unaccepted(found.hazards, consent)
    # The domains of one folder may share a hazard.
    distinct = list({(it.text, tuple(it.names)): it for it in hazards}.values())
    return Plan(world, steps, distinct, marked_records(review.result(), found.closed))


async def write(
    client: ClientCalls, plan: Plan, by: str, check: Callable[[], None] = lambda: None
) -> dict[str, bytes]:
    """Store a plan with its audit entries, or raise Unsafe. `check` may raise before each atomic write.

    Returns the error pages that the plan has replaced, in case it must be reversed.
    """
    if plan.hazards:
        raise Unsafe(plan.hazards)
    pages = (it.page for it in plan.changes if it.host and plan.world.config.stored(it.page).size_bytes)
    contents = {it: await _content(client, it) for it in pages} if _is_of_one_domain(plan) else {}
    for batch in _batches(plan.steps):
        check()
        writes = [await _write_of(client, plan.world.config, it) for step in batch for it in step.changes]
        if entries := [replace(it, at=time.time(), by=by) for step in batch for it in step.entries]:
            await write_records(client, writes, *entries)
    return contents


async def _content(client: ClientCalls, page: str) -> bytes:
    """Return the content of an error page, or nothing if it is lost, which must not prevent its removal."""
    with suppress(IntegrityError, NotFound, Unavailable):
        return await client.get(page)
    return b""


async def _write_of(client: ClientCalls, config: ClusterConfig, change: Change) -> RecordWrite:
    stored, content = config.stored(change.page), change.content
    if content is None:
        # A proxy keeps its error page, and the backup schedule its credentials.
        keeps_content = stored.size_bytes and change.action not in (ADD, REMOVE)
        content = await client.get(change.page) if keeps_content else b""
    extra = extra_of(change.new) if change.new else {}
    return RecordWrite(change.page, change.new, extra, stored.version, content, change.mark)


def _batches(steps: list[Step]) -> Iterator[list[Step]]:
    """Split the steps into atomic writes, but never between a domain and its proxies."""
    batch, pages = list[Step](), 0
    for _, together in groupby(steps, lambda it: it.changes[0].order):
        group = list(together)
        records = (it for step in group for it in (step.changes[0].old, step.changes[0].new))
        parts = sum(len(split_domain(it)[1]) for it in records if isinstance(it, Domain))
        size = parts + sum(len(it.changes) + len(it.entries) for it in group)
        if batch and pages + size > _BATCH_PAGES:
            yield batch
            batch, pages = [], 0
        batch, pages = batch + group, pages + size
    if batch:
        yield batch


async def conclude(
    client: ClientCalls, plan: Plan, contents: dict[str, bytes], by: str, repeated: Sequence[Change] = (),
    *, awaits_hosts: bool = True,
) -> Done:  # fmt: skip
    """Try the changed proxies of a stored plan, and wait until every host has its protections.

    `contents` is the result of `write`.
    """
    before, changes, infos = plan.world.config, plan.changes, []
    if hosts := dict.fromkeys(it.host for it in changes if it.has_effect and _may_relay(it.new)):
        infos = await tried(client, new_relays(before, await client.internal.config(), hosts))
        if reason := _forbidden(before, infos):
            is_reversed = await _reverse(client, plan, contents, by)
            outcome = "Nothing was changed" if is_reversed else "The change is stored, so correct it now"
            raise Refused(f"{reason}. {outcome}")
    if awaits_hosts:
        for each in (it for it in (*changes, *repeated) if not it.is_implied):
            if await _protects(client, each):
                await require_in_force(client.internal.runner)
                break
    return Done(changes, infos)


def _may_relay(record: object) -> bool:
    return isinstance(record, Proxy) or (isinstance(record, Domain) and bool(record.rules))


async def tried(client: ClientCalls, proxies: Sequence[Proxy]) -> list[ProxyInfo]:
    """Wait until the running gateways agree on the upstreams of some proxies, but not beyond _TRIAL_S."""
    deadline, infos = time.monotonic() + _TRIAL_S, []
    while proxies:
        status = await client.status()
        infos = [proxy_info(it, status) for it in proxies]
        if all(it.is_settled for it in infos) or time.monotonic() > deadline:
            break
        await client.internal.runner.sleep(_POLL_S)
    return infos


def _forbidden(before: ClusterConfig, infos: list[ProxyInfo]) -> str:
    """Return why a gateway refuses a new upstream, such as for the address that its name has there, or ""."""
    refused = [(it.proxy.key, each) for it in infos for each in it.upstreams if each.state == FORBIDDEN]
    known = {(it.key, each) for it in all_relayed(before) for each in it.upstreams} if refused else set()
    new = (it for key, it in refused if (key, it.upstream) not in known)
    return next((f"the upstream {it.upstream.label} is not allowed: {it.text}" for it in new), "")


async def _reverse(client: ClientCalls, plan: Plan, contents: dict[str, bytes], by: str) -> bool:
    """Bring back what a plan has replaced. Return False if the plan has done more than change one domain."""
    world, changes = await read_world(client), [it for it in plan.changes if it.has_effect]
    is_intact = all(world.config.records.get(it.page) == it.new for it in changes if it.action != REMOVE)
    if not (is_intact and _is_of_one_domain(plan)):
        return False
    reversal = [
        Change.to(
            world.config, it.old or removed(it.new, world.now), content=contents.get(it.page),
            mark=plan.world.config.stored(it.page).mark, is_implied=it.is_implied,
        )
        for it in changes
    ]  # fmt: skip
    entries = [each for it in reversal for each in entries_for(it, world.config)]
    await write(client, Plan(world, [Step(reversal, entries, [])], []), by)
    return True


def _is_of_one_domain(plan: Plan) -> bool:
    hosts = {it.changes[0].host for it in plan.steps if it.changes[0].has_effect}
    return len(hosts) == 1 and all(hosts)


async def _protects(client: ClientCalls, change: Change) -> bool:
    """Return True if a host that lacks a change would go on serving something that the change has closed."""
    old, new, is_repeated = change.old, change.new, change.old == change.new
    if change.action == MARK:
        return False
    if isinstance(new, Bucket) and not new.removed_at:
        if old is None:
            return new.public is False and await client.internal.is_folder(new.name)
        return opens_more(new, old) or (new.public is False and (is_repeated or old.public is None))
    if isinstance(new, Domain):
        return old is not None and _protection(old) != _protection(new)
    if isinstance(new, SitePassword):
        # The end of a folder's last password closes nothing.
        return not new.removed_at or (new.prefix, new.previews) in (await client.internal.config()).passwords
    return isinstance(new, AccessKey) and (old is not None or bool(new.revoked_at))


def _protection(domain: Domain) -> Domain:
    """Return the settings of a domain that every host must have before a change counts as in force.

    HSTS and upstreams are left out, so that a proxy can be moved away from a host that is down.
    """
    rules = (without_proxy(replace(it, login_upstreams=(), on=())) for it in domain.rules)
    return replace(domain, hsts_s=None, rules=tuple(filter(None, rules)))
