"""The parts of `dws bucket` that decide how long old data stays.

These are the options for history, S3 versioning, Object Lock and lifecycle rules, and the commands that free
the space of unfinished uploads and of earlier releases.
"""

import re
from collections.abc import Iterator, Sequence
from math import ceil, inf
from typing import Final

import click
from msgspec import Struct
from msgspec.structs import asdict, replace

from dws.bulk import unfinished_uploads
from dws.bulk.unfinished_uploads import UnfinishedUpload, list_uploads
from dws.cli import exits, output, prompts, times
from dws.cli.help_layout import examples
from dws.cli.history_text import first_lines
from dws.cli.session import Session, client_command, stacked
from dws.cli.times import retention_seconds
from dws.errors import BadRequest, ErrorReason, Refused
from dws.hazards import Hazard, Unsafe
from dws.primitives.units import is_off, period_text
from dws.protocol.messages import COMPLIANCE
from dws.sdk.client import Client
from dws.sdk.config_calls import BucketInfo
from dws.settings.moments import moment_text
from dws.tenancy import bucket_history
from dws.tenancy.bucket_history import HistoryChange, check_prefix, prefix_problem
from dws.tenancy.history import purge_command
from dws.tenancy.records import (
    ENABLED,
    ROOT,
    SUSPENDED,
    Bucket,
    LifecycleRule,
    LockLimits,
    LockSettings,
    bucket_prefix,
)
from dws.tenancy.space import breakdown_text
from dws.tenancy.validation import checked_bucket

#: Backslashes, patterns, and spaces or quotes at either end. Page names may have them, but rarely do.
_MISTYPED: Final = re.compile(r"""[\\?{\[]|^[\s^"'“]|\s$""")
_older_than_option = click.option(
    "--older-than", "idle_s", metavar="TIME", type=times.keep_seconds,
    help="Only the uploads that have received no part for this long, such as 1d.",
)  # fmt: skip


def _age(text: str) -> int:
    """Parse a period into whole seconds, or `off` into 0."""
    if is_off(text):
        return 0
    try:
        return ceil(retention_seconds(text))
    except ValueError as error:
        raise ValueError(f"{error}; `off` turns it off") from None


def _history(text: str) -> float:
    return inf if text.strip().lower() == "forever" else _age(text)


history_option = click.option(
    "--history", "history_s", metavar="PERIOD", type=_history,
    help="Keep replaced and removed versions this long: a period such as 30d, `forever` or `off`.",
)  # fmt: skip
#: An option for each field of RetentionFlags.
retention_options = stacked(
    history_option,
    click.option(
        "--versioning", type=click.Choice([ENABLED, SUSPENDED], case_sensitive=False),
        help="Let S3 clients see and delete versions. It can be suspended later, but not turned off.",
    ),
    click.option("--object-lock", is_flag=True, help="Turn on Object Lock and versioning, for good."),
    click.option(
        "--retention", metavar="MODE:PERIOD",
        type=lambda text: bucket_history.parse_retention(text, retention_seconds),
        help="Lock each new version by default: governance:30d, compliance:1y or `off`.",
    ),
    click.option(
        "--allow-compliance/--no-allow-compliance", "allows_compliance", default=None,
        help="Let keys with a --write grant use compliance mode, which not even an admin can undo.",
    ),
    click.option(
        "--max-retention", "retention_max_s", metavar="PERIOD", type=_age,
        help="The longest retention for S3 clients and the write role, such as 90d, or `off`.",
    ),
    click.option(
        "--expire", "expire_s", metavar="AGE", type=_age,
        help="Lifecycle: remove files this long after they were stored, such as 90d, or `off`.",
    ),
    click.option(
        "--expire-noncurrent", "noncurrent_s", metavar="AGE", type=_age,
        help="Lifecycle: delete S3 versions this long after they were replaced, or `off`.",
    ),
    click.option(
        "--abort-uploads", "abort_s", metavar="AGE", type=_age,
        help="Lifecycle: abort incomplete S3 uploads this long after they began, or `off`.",
    ),
    click.option("--clear-lifecycle", is_flag=True, help="Remove all rules, or those of --prefix."),
    click.option("--prefix", metavar="PREFIX", help="The prefix of the lifecycle rule, such as logs/."),
)  # fmt: skip


class RetentionFlags(Struct, frozen=True):
    """The values of `retention_options`. None and False leave a setting as it is. An age of 0 is `off`."""

    history_s: float | None = None
    versioning: str | None = None
    object_lock: bool = False
    retention: LockSettings | None = None
    expire_s: int | None = None
    noncurrent_s: int | None = None
    abort_s: int | None = None
    clear_lifecycle: bool = False
    prefix: str | None = None
    allows_compliance: bool | None = None
    retention_max_s: int | None = None

    @property
    def ages(self) -> dict[str, int]:
        """The lifecycle actions that were given, by their field in LifecycleRule."""
        given = {"expire_s": self.expire_s, "noncurrent_s": self.noncurrent_s, "abort_s": self.abort_s}
        return {field: age_s for field, age_s in given.items() if age_s is not None}


def change_for(flags: RetentionFlags, info: BucketInfo) -> HistoryChange:
    """Return what the flags change in a bucket. Raise a DwsError if that is invalid or has no effect."""
    bucket = settings_of(info)
    lock = flags.retention
    if lock is not None and not flags.object_lock and bucket.object_lock is None:
        raise Refused(f"--retention needs Object Lock, which {info.name!r} does not have; add --object-lock")
    if lock is None and flags.object_lock:
        lock = bucket.object_lock or LockSettings()
    rules = _changed_rules(flags, bucket) if flags.ages or flags.clear_lifecycle else None
    change = HistoryChange(
        flags.history_s, flags.versioning, lock, rules, flags.allows_compliance, flags.retention_max_s
    )
    # This validates the change before the user is asked to confirm it.
    after = bucket_history.changed(bucket, change, {}, 0.0)
    if flags.noncurrent_s and not after.versioning:
        raise Refused(
            f"--expire-noncurrent only deletes S3 versions, and the bucket {info.name!r} has no versioning;"
            " set how long it keeps old versions with --history, or add --versioning enabled"
        )
    return change


def _changed_rules(flags: RetentionFlags, bucket: Bucket) -> list[LifecycleRule]:
    """Return the bucket's rules with the given actions replaced in those that have exactly that prefix."""
    prefix = (flags.prefix or "").removeprefix(f"/{bucket.name}/")
    rules = list(bucket.lifecycle)
    added = {field: age_s for field, age_s in flags.ages.items() if age_s}
    if not added and flags.prefix is not None and all(rule.prefix != prefix for rule in rules):
        raise Refused(f"no lifecycle rule has the prefix {prefix!r}; `dws bucket show` lists the rules")
    if flags.clear_lifecycle:
        rules = [rule for rule in rules if flags.prefix is not None and rule.prefix != prefix]
    rules = [_without_actions(rule, flags) if rule.prefix == prefix else rule for rule in rules]
    if added:
        check_prefix(prefix)
        _check_not_overridden([rule for rule in rules if rule.prefix == prefix and rule.is_enabled], flags)
        plain = (at for at, rule in enumerate(rules) if rule.is_enabled and not rule.has_filter)
        own = next((at for at in plain if rules[at].prefix == prefix), None)
        if own is None:
            rules.append(replace(LifecycleRule(prefix=prefix), **added))
        else:
            rules[own] = replace(rules[own], **added)
    rules = [rule for rule in rules if _actions(rule)]
    if not (added or flags.clear_lifecycle) and tuple(rules) == bucket.lifecycle:
        if meant := [it.prefix or '""' for it in rules if _without_actions(it, flags) != it]:
            text = "no lifecycle rule would change, and those of these prefixes would keep deleting"
            raise Unsafe([Hazard(ErrorReason.NO_EFFECT, text, meant, "name one with --prefix")])
    return rules


def _without_actions(rule: LifecycleRule, flags: RetentionFlags) -> LifecycleRule:
    """Return a rule without the actions that the flags replace. Only `off` ends a selective action."""
    if flags.expire_s == 0 or (flags.expire_s and not rule.has_filter):
        rule = replace(rule, expire_s=0, expire_at=0)
    if flags.noncurrent_s == 0 or (flags.noncurrent_s and not rule.is_selective):
        rule = replace(rule, noncurrent_s=0, keep_noncurrent=0)
    return rule if flags.abort_s is None else replace(rule, abort_s=0)


def _check_not_overridden(rules: list[LifecycleRule], flags: RetentionFlags) -> None:
    """Raise Refused if a new age would remove the versions that a selective rule of its prefix spares."""
    for rule in rules:
        overrides_current = flags.expire_s and (rule.expire_s or rule.expire_at)
        if overrides_current or (flags.noncurrent_s and rule.expires_noncurrent):
            flag = "--expire" if overrides_current else "--expire-noncurrent"
            raise Refused(
                f"{flag} would also remove what the rule {_rule_text(rule)!r} keeps; change the rules with"
                f" an S3 client, or first end that one with `{flag} off`"
            )


def check_prefix_matches(client: Client, flags: RetentionFlags, name: str) -> None:
    """Warn if no page matches the prefix of a new rule. Raise BadRequest if it also looks mistyped."""
    if flags.prefix is None or not any(flags.ages.values()):
        return
    if not flags.prefix:
        raise BadRequest("--prefix is empty; write one such as logs/, or leave it out for the whole bucket")
    folder = f"/{name}/"
    start = folder + flags.prefix.removeprefix(folder)
    if client.listing(start, limit=1).records:
        return
    problem = f"no file name starts with {start!r}"
    if start != flags.prefix and (flags.prefix.startswith(f"{name}/") or _MISTYPED.search(flags.prefix)):
        raise BadRequest(
            f"{problem}: --prefix is literal text that follows {folder}, such as logs/; if you do mean these"
            f" names, put {folder} before the prefix"
        )
    output.warn(f"{problem} yet")


def confirm_purge(client: Client, name: str, history_s: float | None, *, yes: bool) -> None:
    """Say what a shorter history would purge, and exit if the user declines."""
    versions, size_bytes = (0, 0) if history_s is None else _at_risk(client, name, history_s)
    if not versions:
        return
    amount = f"up to {output.counted(versions, 'kept version')} ({output.bytes_text(size_bytes)})"
    age = f": those that have been kept for over {period_text(history_s)}" if history_s else ""
    output.warn(f"this deletes {amount} for good{age}")
    if not yes:
        prompts.require_terminal("shortening a history")
        prompts.confirm_or_exit(f"shorten the history of {name}?")


def _at_risk(client: Client, name: str, history_s: float) -> tuple[int, int]:
    """Return the number and size of the kept versions whose history period would become shorter."""
    if history_s >= client.history_policy(bucket_prefix(name)).keep_s:
        return 0, 0
    infos = client.buckets()
    if name != ROOT:
        return _all_kept([it for it in infos if it.name == name])
    # Some folders that inherit the history of `/` have names that no bucket can have, and are not listed.
    status = client.status()
    own = [it for it in infos if it.name != ROOT and it.settings and it.settings.history_s is not None]
    versions, size_bytes = _all_kept(own)
    return max(0, status.kept_versions - versions), max(0, status.kept_bytes - size_bytes)


def _all_kept(infos: list[BucketInfo]) -> tuple[int, int]:
    """Return the number and size of the versions that these buckets and their removed predecessors keep."""
    versions = sum(it.kept_versions + it.inherited_versions for it in infos)
    return versions, sum(it.kept_bytes + it.inherited_bytes for it in infos)


def confirm_lasting(flags: RetentionFlags, info: BucketInfo, *, yes: bool) -> None:
    """Warn of settings whose effects cannot be reversed. On a terminal, exit if the user declines."""
    warnings = list(_lasting_effects(flags, info))
    output.warn_of_each(warnings)
    if warnings and not yes and prompts.has_terminal():
        prompts.confirm_or_exit(f"change {info.name}?")


def _lasting_effects(flags: RetentionFlags, info: BucketInfo) -> Iterator[str]:
    if flags.object_lock and info.history.object_lock is None:
        yield "Object Lock cannot be turned off again, and the bucket's versioning can never be suspended"
    elif flags.versioning and not info.history.versioning:
        yield "versioning cannot be turned off again, only suspended; S3 versions stay until they are deleted"
    if flags.retention is not None and flags.retention.mode == COMPLIANCE:
        period = _retention_text(flags.retention)
        yield f"compliance mode cannot be overridden: not even an admin can delete a new version for {period}"
    if flags.expire_s:
        yield f"existing files expire too, as soon as they are {period_text(flags.expire_s)} old"


def _retention_text(lock: LockSettings) -> str:
    years = lock.calendar_years
    return output.counted(years, "year") if years else period_text(lock.retain_s)


def history_text(info: BucketInfo) -> str:
    keep_s = info.history.keep_s
    return "forever" if keep_s == inf else period_text(keep_s) if keep_s else "off"


def s3_settings(info: BucketInfo) -> Iterator[tuple[str, str]]:
    """Yield a label and a text for the bucket's versioning, its Object Lock and each lifecycle rule."""
    if info.history.versioning:
        yield "versioning", info.history.versioning
    if (lock := info.history.object_lock) is not None:
        default = f"new versions are locked in {lock.mode} mode for {_retention_text(lock)}"
        yield "Object Lock", default if lock.mode else "on, with no default retention"
    if info.settings and (lock or info.settings.lock_limits):
        if lock is None:
            yield "Object Lock", "off, so no version can be locked yet"
        max_s = (info.settings.lock_limits or LockLimits()).retention_max_s
        users = "keys with a --write grant" if info.settings.allows_compliance else "only admin keys"
        longest = period_text(max_s) if max_s else "unlimited"
        yield "lock limits", f"{users} may use compliance mode; the longest retention is {longest}"
    for rule in settings_of(info).lifecycle:
        notes = "".join([f" (rule {rule.id})"] * bool(rule.id) + [" (disabled)"] * (not rule.is_enabled))
        if problem := prefix_problem(rule.prefix):
            notes += f" (its prefix {rule.prefix!r} {problem})"
        yield "lifecycle", f"/{info.name}/{_rule_text(rule)}{notes}"


def settings_of(info: BucketInfo) -> Bucket:
    return info.settings or Bucket(info.name)


def _rule_text(rule: LifecycleRule) -> str:
    sizes = (("larger", rule.larger_than_bytes), ("smaller", rule.smaller_than_bytes))
    conditions = [f"tagged {key}={value}" for key, value in rule.tags]
    conditions += [f"{side} than {size:,} bytes" for side, size in sizes if size is not None]
    only = f" if {' and '.join(conditions)}" if conditions else ""
    return f"{rule.prefix}…{only}: {', '.join(_actions(rule))}"


def _actions(rule: LifecycleRule) -> list[str]:
    spared = f" except the newest {rule.keep_noncurrent:,}" if rule.keep_noncurrent else ""
    noncurrent = f"expire noncurrent versions{spared}"
    ages = (
        ("expire files", rule.expire_s), (noncurrent, rule.noncurrent_s),
        ("abort incomplete uploads", rule.abort_s),
    )  # fmt: skip
    actions = [f"{action} after {period_text(age_s)}" for action, age_s in ages if age_s]
    if rule.keep_noncurrent and not rule.noncurrent_s:
        actions.append(noncurrent)
    if rule.expire_at:
        actions.append(f"expire all files from {moment_text(rule.expire_at)}")
    return actions + ["remove expired delete markers"] * rule.expire_markers


@click.command(epilog="\b\nExamples:\n  dws bucket uploads\n  dws bucket uploads shop --older-than 1d\n")
@click.argument("name", required=False)
@_older_than_option
@client_command
def uploads(session: Session, /, name: str | None, idle_s: float | None) -> None:
    """List the unfinished S3 multipart uploads of one bucket, or of all.

    Their parts take space until the upload is completed, is aborted, or expires, by default after a week.
    `dws bucket abort-uploads` frees that space.
    """
    with session.client() as client:
        found = _find_uploads(client, name, idle_s)
    rows = (
        (
            it.bucket, it.id, output.time_text(it.started_at), output.duration_text(it.idle_s),
            f"{it.parts:,}", output.bytes_text(it.size_bytes), "-" if it.key is None else it.key,
        )
        for it in found
    )  # fmt: skip
    headings = ("BUCKET", "ID", "STARTED", ">IDLE", ">PARTS", ">SIZE", "KEY")
    session.print_list(map(_upload_json, found), headings, rows, "no unfinished uploads were found")


@examples("""
  dws bucket abort-uploads shop               abort all of a bucket's unfinished uploads
  dws bucket abort-uploads --older-than 1d    abort the abandoned ones in all buckets
""")
@click.command("abort-uploads")
@click.argument("name", required=False)
@click.argument("upload_ids", metavar="[ID]...", nargs=-1)
@_older_than_option
@prompts.dry_run_option
@prompts.yes_option
@client_command
def abort_uploads(
    session: Session, /, name: str | None, upload_ids: tuple[str, ...], idle_s: float | None, dry_run: bool,
    yes: bool,
) -> None:  # fmt: skip
    """Abort unfinished S3 multipart uploads, and delete their parts.

    It applies to the uploads with these ids, or else to all of the bucket, or of all buckets. It asks first
    if an upload was active in the last hour, because its client would have to start again. To abort such
    uploads automatically, use `dws bucket set --abort-uploads`.
    """
    with session.client() as client:
        found = _find_uploads(client, name, idle_s, upload_ids)
        running = [it for it in found if it.may_be_running]
        if dry_run:
            prompts.preview(session, _upload_lines(found), asks=False)
        elif running and not yes:
            prompts.require_terminal("aborting an upload that was active in the last hour")
            prompts.preview(session, ["these may still be running:", *_upload_lines(running)], asks=True)
            prompts.confirm_or_exit(f"abort {_amount(found)}?", "nothing was changed; see --older-than")
        if not dry_run:
            client.internal.run(unfinished_uploads.abort_uploads, found, output.warn)
    document = {"dry_run": dry_run, "aborted": [*map(_upload_json, found)]}
    session.print_result(document, f"{'would abort' if dry_run else 'aborted'} {_amount(found)}")
    if found and not dry_run:
        output.say("the disks get the space back in about a minute")


def _find_uploads(
    client: Client, name: str | None, idle_s: float | None, upload_ids: Sequence[str] = ()
) -> list[UnfinishedUpload]:
    """Return the selected uploads. Raises NotFound for an unknown bucket or id."""
    bucket = None if name is None else checked_bucket(name)
    found = client.internal.run(list_uploads, bucket)
    if bucket and not found:
        client.bucket(bucket)
    if unknown := set(upload_ids).difference(it.id for it in found):
        raise exits.ExplainedNotFound(f"no such upload: {min(unknown)}; `dws bucket uploads` lists the ids")
    return [it for it in found if it.idle_s >= (idle_s or 0) and (not upload_ids or it.id in upload_ids)]


def _upload_json(upload: UnfinishedUpload) -> dict[str, object]:
    return asdict(upload) | {"may_be_running": upload.may_be_running}


def _upload_lines(found: list[UnfinishedUpload]) -> list[str]:
    lines = (
        f"{it.bucket}/{it.key or it.id}: {output.bytes_text(it.size_bytes)},"
        f" idle for {output.duration_text(it.idle_s)}"
        for it in found
    )
    return first_lines(lines, len(found))


def _amount(found: list[UnfinishedUpload]) -> str:
    return f"{output.counted(len(found), 'upload')} ({output.bytes_text(sum(it.size_bytes for it in found))})"


@click.command("prune-releases", epilog="\b\nExamples:\n  dws bucket prune-releases shop\n")
@click.argument("name")
@prompts.dry_run_option
@prompts.yes_option
@client_command
def prune_releases(session: Session, /, name: str, dry_run: bool, yes: bool) -> None:
    """Remove the earlier releases of a bucket's sites, after confirmation.

    The active releases and the previews stay. A rollback is then impossible, and a browser that still has an
    earlier release open can no longer load its files. To keep fewer releases from now on, use
    `dws deploy --keep`.
    """
    # Imported late, because the other bucket commands need none of it.
    from dws.deploy.site import earlier_releases, remove_releases

    with session.client() as client:
        name = client.bucket(name).name
        sites = client.internal.run(earlier_releases, name)
        amount = output.counted(count := sum(map(len, sites.values())), "release")
        asks = prompts.must_ask("bucket prune-releases", unless=yes or dry_run or not count)
        lines = (f"{site}/: release {', '.join(map(str, it))}" for site, it in sites.items() if it)
        prompts.preview(session, lines, asks=asks)
        if asks:
            prompts.confirm_or_exit(f"remove {amount}? You cannot roll back to a removed release")
        for site, numbers in () if dry_run else sites.items():
            remove_releases(client, site, numbers, output.warn)
        space = client.bucket(name).space
    removed = [{"site": f"{site}/", "releases": numbers} for site, numbers in sites.items() if numbers]
    text = f"{'would remove' if dry_run else 'removed'} {amount}"
    session.print_result({"dry_run": dry_run, "removed": removed}, text)
    output.say(f"the bucket has {breakdown_text(space)}")
    if sites and not count:
        output.say(
            "only active releases and previews remain; `dws releases SITE --remove-preview NAME` removes a"
            " preview, and `dws rm -r --releases SITE` removes a whole site"
        )
    elif space.kept_bytes and not dry_run:
        output.say(output.printable(f"removed files stay in its history until `{purge_command(name)}`"))
