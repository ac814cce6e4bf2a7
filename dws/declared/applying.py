"""`dws.apply` and `dws.export`, which make a cluster match a file and print a cluster as a file.

A run reads the records, plans, and reviews the whole plan. Only then does it claim the configuration and
write. An ordinary plan is one atomic write. A larger one takes several, in the order of the plan, so a run
that is killed leaves nothing exposed, and the next run plans the rest.
"""

import os
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from itertools import groupby
from math import inf
from typing import Annotated, Any, Final, NamedTuple

from msgspec import DecodeError, Meta, Struct, msgpack

from dws.bulk.claim import Claim
from dws.bulk.record import BulkChange, Busy
from dws.declared.file import FILE_MAX_BYTES, File, file_text, read_file
from dws.declared.plan import Change, plan, records_in_use
from dws.declared.review import Review, SealSchedule, Step
from dws.declared.scope import Scope
from dws.declared.sections import SECTIONS, World
from dws.declared.tables import BadValue, blaming
from dws.errors import BadRequest, Conflict, ErrorReason
from dws.hazards import Consent, Hazard, Unsafe, unaccepted
from dws.protocol.messages import Record
from dws.protocol.names import CONFIG_PREFIX
from dws.routing.review import rule_hazards
from dws.sdk.audited import write_records
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client
from dws.sdk.transport.hosts_behind import require_in_force
from dws.tenancy.config import ClusterConfig
from dws.tenancy.proxies import host_ids
from dws.tenancy.records import DOMAINS, AccessKey, Bucket, Domain, SitePassword
from dws.tenancy.records.backups import SCHEDULE_PAGE
from dws.tenancy.records.domains import split_domain
from dws.tenancy.records.marks import mark_in

#: A batch has at most 1 MiB of metadata, and a record or an audit entry takes up to 4 KiB.
_BATCH_PAGES: Final = 200
#: How long a run waits for other runs.
_PATIENCE_S: Final = 120.0
_RETRY_S: Final = 0.5
_SOURCE_MAX_CHARS: Final = 200


class AppliedChange(Struct, frozen=True):
    """One record that `dws.apply` changes.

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


class Options(NamedTuple):
    """How to apply a file.

    Attributes:
        consent: Besides the usual options, it may have `prune` and `take_over`.
        key: The access key for which a gateway applies the file. The plan must stay within its scope.
    """

    consent: Consent = Consent()
    dry_run: bool = False
    by: str = ""
    env: Mapping[str, str] = {}
    key: AccessKey | None = None
    seal_schedule: SealSchedule | None = None


class _Sent(Struct, frozen=True):
    """A file that a gateway applies for a client."""

    text: str
    source: Annotated[str, Meta(max_length=_SOURCE_MAX_CHARS)]
    consent: Consent
    dry_run: bool


def load_file(path: str | os.PathLike[str]) -> File:
    with open(path, "rb") as stream:
        return read_file(stream.read(FILE_MAX_BYTES + 1), os.fspath(path))


async def apply_async(
    client: ClientCalls, path: str | os.PathLike[str], *, dry_run: bool = False, prune: bool = False,
    take_over: bool = False, allow_public: bool = False, allow_losses: bool = False,
    allow_secret: Iterable[str] = (), env: Mapping[str, str] | None = None, by: str = "",
) -> Applied:  # fmt: skip
    """Make the cluster match a file, like `dws apply`. `dws.apply` does the same with a blocking client.

    Raises ConfigError for an invalid file, and Unsafe for a hazard. Nothing is changed then.

    Args:
        prune: Remove the domains, keys and backup schedule that the file has dropped.
        take_over: Declare records that a file with another name has declared.
        env: The variables with the secrets. The default is the environment.
    """
    consent = Consent.of(
        allow_secret, prune=prune, take_over=take_over, allow_public=allow_public, allow_losses=allow_losses
    )
    file = await client.internal.runner.offload(load_file, path)
    return await apply_file(client, file, Options(consent, dry_run, by, os.environ if env is None else env))


def apply(client: Client, path: str | os.PathLike[str], **options: Any) -> Applied:
    """Make the cluster match a file, like `dws apply`. The options are those of `dws.apply_async`."""
    return client.internal.run(apply_async, path, **options)


async def export_async(client: ClientCalls, name: str = "") -> str:
    """Return the cluster's configuration as the text of a file, without secrets, like `dws export`.

    The file leaves out what files with other names declare, and a comment names those. The default `name` is
    that of the only file that has been applied, or else "main".
    """
    world, _ = await _read_world(client, {})
    owners = {page: file for page in world.config.pages if (file := world.config.declared_by(page))}
    names = set(owners.values())
    name = name or (min(names) if len(names) == 1 else "main")
    others = ", ".join(sorted(names - {name}))
    tables = (
        (section, title, section.table(record))
        for section in SECTIONS.values()
        for title, (page, record) in sorted(records_in_use(world, section).items())
        if owners.get(page, name) == name
    )
    comment = f"# Other files declare further records: {others}. Export each by its name.\n" if others else ""
    return comment + file_text(name, tables)


def export(client: Client, name: str = "") -> str:
    """Return the cluster's configuration as the text of a file. See `dws.export_async`."""
    return client.internal.run(export_async, name)


async def _read_world(client: ClientCalls, env: Mapping[str, str]) -> tuple[World, list[Record]]:
    pages = await client.internal.records(CONFIG_PREFIX)
    config = ClusterConfig(pages, await client.private_prefixes())
    return World(config, await client.status(), env, time.time()), pages


async def apply_sent(client: ClientCalls, key: AccessKey, body: bytes) -> Applied:
    """Apply, in a gateway, what `apply_file` has sent with a non-admin key."""
    try:
        sent = msgpack.decode(body, type=_Sent)
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"the request body is not from `dws apply`: {error}") from None
    file = await client.internal.runner.offload(read_file, sent.text.encode(), sent.source)
    return await apply_file(client, file, Options(sent.consent, sent.dry_run, key.author, key=key))


async def _sent_if_no_admin(client: ClientCalls, file: File, options: Options) -> Applied | None:
    """Have the gateway apply a file if the client's key may not open the tunnel. Otherwise return None."""
    if (bridge := client.internal.runner.balancers.bridge) is None:
        return None
    from dws.deploy.http_client import APPLY, GatewayLink  # direct connections need neither TLS nor HTTP
    from dws.sdk.tunnel.handshake import NotAnAdmin

    try:
        await client.internal.identity()
    except NotAnAdmin:
        sent = _Sent(file.text, file.source[-_SOURCE_MAX_CHARS:], options.consent, options.dry_run)
        link = GatewayLink(bridge.url, "", bridge.token, client.timeout_s)
        return await client.internal.runner.offload(link.post, APPLY, sent, Applied)
    return None


async def apply_file(client: ClientCalls, file: File, options: Options) -> Applied:
    """Apply a file, after any other run that is under way. Raises ConfigError, Unsafe or Conflict."""
    if applied := await _sent_if_no_admin(client, file, options):
        return applied
    runner, deadline = client.internal.runner, time.monotonic() + _PATIENCE_S
    warn = cache(runner.on_warning)
    while True:
        world, pages = await _read_world(client, options.env)
        declared = _declared_versions(world.config)
        with file.locating():
            steps, hazards = await _reviewed(client, file, options, world, pages)
        changes = (it.change for it in steps)
        shown = (AppliedChange(it.action, it.section.subject, it.name, tuple(it.details)) for it in changes)
        result = Applied(file.name, tuple(shown), options.dry_run, tuple(hazards))
        if options.dry_run:
            return result
        if hazards:
            raise Unsafe(hazards)
        claim = Claim(client, BulkChange("apply", (CONFIG_PREFIX,), (file.source,), options.by), warn)
        try:
            # A run without changes only clears the record of a killed run.
            async with claim.held(is_large=bool(steps), undone_to=inf):
                if steps and declared != _declared_versions(await client.internal.config()):
                    raise Busy("other runs of `dws apply` keep changing the configuration; try again later")
                for batch in _batches(steps):
                    claim.check()
                    writes = [it for step in batch for it in step.writes]
                    await write_records(client, writes, *(it.entry for it in batch))
        except Conflict:
            if time.monotonic() > deadline:
                raise
            await runner.sleep(_RETRY_S)
            continue
        if any(_may_protect(it.change) for it in steps):
            await require_in_force(runner)
        return result


def _declared_versions(config: ClusterConfig) -> dict[str, int]:
    return {page: it.version for page, it in config.pages.items() if config.declared_by(page)}


def _may_protect(change: Change) -> bool:
    return change.action != "mark" and bool(change.old or isinstance(change.new, Bucket | SitePassword))


async def _reviewed(
    client: ClientCalls, file: File, options: Options, world: World, pages: list[Record]
) -> tuple[list[Step], list[Hazard]]:
    """Return the steps of the plan, and the hazards that the caller has not accepted."""
    before, marks = world.config, {it.name: mark_in(it.extra) for it in pages}
    scope = Scope(options.key, before, host_ids(world.status)) if options.key else None
    if scope is not None:
        scope.check_names(file)
        # Others may use the same file name, and what they declare must not count as dropped.
        marks = {DOMAINS + it: marks[DOMAINS + it] for it in before.domains if scope.is_own(it)}
    changes = await client.internal.runner.offload(plan, file, world, marks)
    if identity := await client.internal.identity():
        _check_keeps_access(identity.author, changes)
        # An access key may not even mark the schedule.
        changes = [it for it in changes if (it.page, it.action) != (SCHEDULE_PAGE, "mark")]
    if scope is not None:
        await scope.check_changes(client, changes)
    hazards = unaccepted(_ownership_hazards(file.name, before, changes), options.consent)
    review, steps = Review(client, world, pages, changes, options.by, options.seal_schedule), []
    for change in changes:
        with blaming(*change.place):
            steps.append(step := await review.step(change))
        folder = change.new.prefix if isinstance(change.new, Domain | SitePassword) else f"/{change.name}"
        hazards += unaccepted(step.hazards, options.consent.within(folder))
    for host in (it.name for it in changes if isinstance(it.new, Domain) and it.action != "mark"):
        hazards += unaccepted(rule_hazards(before, review.config, host), options.consent)
    # The domains of one folder may share a hazard.
    return steps, list({(it.text, tuple(it.names)): it for it in hazards}.values())


def _check_keeps_access(author: str, changes: list[Change]) -> None:
    for key in (it.new for it in changes if isinstance(it.old, AccessKey) and it.old.author == author):
        if key.revoked_at or not key.admin:
            advice = "keep it in the file as an admin key, or apply the file with another key or on a host"
            raise BadValue(f"this run would lock out its own access key, {key.name}; {advice}")


def _ownership_hazards(name: str, config: ClusterConfig, changes: list[Change]) -> Iterator[Hazard]:
    def label(change: Change) -> str:
        return f"{change.section.subject} {change.name}"

    owners = ((it, config.declared_by(it.page) or name) for it in changes if it.old)
    if others := [f"{label(it)} (by {owner})" for it, owner in owners if owner != name]:
        remedy = "leave them to their file"
        yield Hazard(ErrorReason.LOSS, "another file declares these records", others, remedy, "take_over")
    if dropped := [label(it) for it in changes if it.action == "remove" and it.section.needs_prune]:
        yield Hazard(ErrorReason.OUTAGE, "the file no longer declares", dropped, "put them back", "prune")


def _batches(steps: list[Step]) -> Iterator[list[Step]]:
    """Split the steps into atomic writes, but never between a domain and its proxies."""
    batch, pages = list[Step](), 0
    for _, together in groupby(steps, lambda it: it.change.order):
        group = list(together)
        records = (it for step in group for it in (step.change.old, step.change.new))
        parts = sum(len(split_domain(it)[1]) for it in records if isinstance(it, Domain))
        size = parts + sum(len(it.writes) + 1 for it in group)
        if batch and pages + size > _BATCH_PAGES:
            yield batch
            batch, pages = [], 0
        batch, pages = batch + group, pages + size
    if batch:
        yield batch
