"""The `dws access-key revoke` command, which also shows what the key has left behind."""

from collections.abc import Iterator

import click
from msgspec import to_builtins

from dws.access.key_changes import ChangedRecord, KeyChanges
from dws.cli import exits, output, prompts, times
from dws.cli.history_text import command_text
from dws.cli.key_check import is_rejected
from dws.cli.option_groups import examples
from dws.cli.session import Session, client_command
from dws.errors import DwsError, NotAllowed, OutcomeUnknown
from dws.sdk.client import Client
from dws.sdk.revocation import changes_by_key, revoke_descendants
from dws.tenancy.audit import AuditEntry, time_text
from dws.tenancy.records import token_of
from dws.tenancy.validation import checked_key_name


@examples("""
  dws access-key revoke shop-ci
  dws access-key revoke laptop --descendants --since 2d
""")
@click.command()
@click.argument("name")
@click.option(
    "--descendants/--no-descendants", default=None,
    help="Also revoke the keys that it made or changed, and theirs. By default, a terminal asks.",
)  # fmt: skip
@click.option(
    "--since", metavar="TIME", type=times.moment,
    help="Count only changes from this time on, and from 15 minutes earlier in case of a wrong clock.",
)  # fmt: skip
@prompts.dry_run_option
@client_command
def revoke(
    session: Session, /, name: str, descendants: bool | None = None, since: float | None = None,
    dry_run: bool = False,
) -> int:  # fmt: skip
    """Revoke an access key, with its token and its presigned URLs.

    It then lists the keys and the settings that this key made or changed, directly or through those keys,
    with the command that reverses each. Run it again to see what is left.
    """
    name, revoked = checked_key_name(name), list[str]()

    def note(key: str) -> None:
        revoked.append(key)
        output.say(f"revoked the access key {output.printable(key)}")

    with session.client() as client:
        own = _own_key(session, client)
        # The key ends before any slow listing or question, unless these need it.
        if not (dry_run or name == own):
            note(client.revoke_access_key(name).name)
        try:
            changes = client.internal.run(changes_by_key, name, since)
        except DwsError as error:
            if dry_run or descendants:
                raise
            changes = None
            output.warn(f"cannot list what {name} has made or changed: {error}")
        if changes and not dry_run:
            asks = descendants is None and prompts.has_terminal() and bool(changes.keys.keys() - {own})
            if asks:
                prompts.preview(session, _key_lines(session, name, changes), asks=True)
                exception = f", except {own}" if own in changes.keys else ""
                descendants = prompts.ask(f"revoke these keys too{exception}?")
            if descendants:
                changes = client.internal.run(revoke_descendants, name, since, keep=own, on_revoked=note)
        if name == own and not dry_run:
            _revoke_own_key(session, client, name)
            note(name)
            login = f"dws login {session.gateway}"
            output.warn(f"this command used that key; to sign in with another one, run `{login}`")
        session.print_json({"revoked": revoked, "dry_run": dry_run, "changes": to_builtins(changes)})
        if changes:
            _show(session, name, since, changes, own)
    if dry_run:
        output.say("this was a dry run; nothing was changed")
    is_unfinished = descendants and not dry_run and changes and changes.keys.keys() - {own}
    return exits.FAILED if is_unfinished else exits.OK


def _own_key(session: Session, client: Client) -> str:
    """Return the name of the access key with which this command is signed in, or ""."""
    keys = (it.key for it in client.access_keys()) if session.gateway else ()
    used = (it.name for it in keys if not it.revoked_at and session.token.startswith(token_of(it.id, "")))
    return next(used, "")


def _revoke_own_key(session: Session, client: Client, name: str) -> None:
    try:
        client.revoke_access_key(name)
    except (NotAllowed, OutcomeUnknown):
        # The gateway may close the tunnel before the reply has passed through it.
        if not is_rejected(session.gateway, session.token):
            raise
    client.internal.set_exit_hook(None)  # the check of the other hosts would need the key


def _show(session: Session, name: str, since: float | None, changes: KeyChanges, own: str) -> None:
    lines = [*_key_lines(session, name, changes)]
    if changes.settings:
        lines.append(f"settings that {name} or its descendants changed, which `dws undo` does not reverse:")
        lines += (line for it in changes.settings for line in _record_lines(session, it))
    prompts.preview(session, lines, asks=False)
    if changes.keys.keys() - {own}:
        period = () if since is None else ("--since", f"@{since}")
        command = command_text(session, "access-key", "revoke", name, "--descendants", *period)
        output.warn(output.printable(f"the listed keys are not revoked; to revoke all, run `{command}`"))
    if own in changes.keys:
        output.warn(f"{own} stays valid, because this command uses it; if it is not safe, revoke it by name")
    if not changes.is_complete:
        output.warn("there are too many changes to list them all; check `dws audit` and `dws access-key ls`")


def _key_lines(session: Session, name: str, changes: KeyChanges) -> Iterator[str]:
    if changes.keys:
        yield f"keys that {name} or its descendants made or changed, and that are not revoked:"
    for key in changes.keys.values():
        yield from _record_lines(session, key)


def _record_lines(session: Session, record: ChangedRecord) -> Iterator[str]:
    yield f"  {record.description}"
    changes = (("changed", it) for it in record.entries)
    for label, entry in (("before", record.before), *changes, ("later", record.after)):
        if entry:
            yield f"    {label:8}{_entry_text(entry)}"
    for index, words in enumerate(record.commands):
        yield f"    {'or' if index else 'run':8}{command_text(session, *words)}"


def _entry_text(entry: AuditEntry) -> str:
    detail = f" ({entry.detail})" if entry.detail else ""
    return f"{time_text(entry.at)} by {entry.by}: {entry.action} {entry.target}{detail}"
