"""The arguments and options that the commands for backups share.

They include --from-backup of `dws setup` and `dws host run`. Only a recovery loads the code behind that flag.
"""

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from dws.auth.sending import check_encrypted
from dws.backup.stores.s3_access import S3Access, S3Location
from dws.cli import output, times
from dws.cli.local_path import LocalPath
from dws.cli.session import Session, stacked
from dws.cli.tenancy.credential_files import credential_text
from dws.host.directory import HostDirectory
from dws.host.shared_settings import ACME_CA, PRIVATE
from dws.runtime.variables import BACKUP_KEY_VARIABLE

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from dws.backup.encrypted.keys import RecoveryKey
    from dws.backup.recovery.plan import RecoveryPlan, RecoveryRequest
    from dws.backup.targets import Target

_DIRECTORY: Final = LocalPath(path_type=Path, file_okay=False)


class _TargetType(click.ParamType["Target"]):
    """A local directory, or `s3://bucket/prefix`."""

    name = "target"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> "Target":
        if value.strip().lower().startswith(("s3:", "http://", "https://")):
            return S3Location.parse(value)
        try:
            return Path(os.fsdecode(_DIRECTORY.convert(value, param, ctx)))
        except click.BadParameter as error:
            self.fail(f"{error.message.rstrip('.')}. For an S3 store, write s3://BUCKET/PREFIX", param, ctx)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> "list[CompletionItem]":
        return _DIRECTORY.shell_complete(ctx, param, incomplete)


class _KeyFile(LocalPath):
    """The path of a recovery key. A key that is given in its place must not appear in an error message."""

    def convert(
        self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> str | bytes | os.PathLike[str]:
        if "AGE-SECRET-KEY-1" in os.fspath(value).upper():
            self.fail(f"this option takes a file; put the key itself in {BACKUP_KEY_VARIABLE}", param, ctx)
        return super().convert(value, param, ctx)


TARGET: Final = _TargetType()

backup_key_option = click.option(
    "--backup-key", metavar="FILE", type=_KeyFile(path_type=Path, dir_okay=False),
    help=f"A file with the recovery key.  [default: the key in {BACKUP_KEY_VARIABLE}]",
)  # fmt: skip
#: The options of every command that reads a backup.
reading_options = stacked(
    backup_key_option,
    click.option(
        "--as-of", metavar="TIME", type=times.utc_moment,
        help="Read a bucket with Object Lock as it was at this time (UTC), before its backups were deleted.",
    ),
)  # fmt: skip
recovery_options = stacked(
    click.option(
        "--from-backup", metavar="TARGET", type=TARGET,
        help="Recover a lost cluster on this empty host, from s3://BUCKET/PREFIX or a directory. Repeat the"
        " command to continue after an interruption. A finished recovery is not repeated.",
    ),
    click.option(
        "--at", metavar="TIME", type=times.fixed_backup_time,
        help="Recover the newest backup made at or before this date or time (UTC).",
    ),
    reading_options,
    click.option("--allow-incomplete", is_flag=True, help="Serve even if some files cannot be recovered."),
)  # fmt: skip


def check_endpoint(session: Session, access: S3Access) -> None:
    """Raise ConfigError if requests to a store would leave this computer unencrypted, without consent."""
    if not session.settings.get("allow_http"):
        check_encrypted(access.endpoint, "the session token" if access.session_token else "each S3 request")


def recovery_key(file: Path | None) -> "RecoveryKey | None":
    """Return the recovery key from a file, or else from the environment. Raises ConfigError if invalid."""
    if file is not None:
        with file.open("rb") as stream:
            text = credential_text(stream, str(file))
    elif not (text := os.environ.get(BACKUP_KEY_VARIABLE, "")):
        return None
    from dws.backup.targets import check_libraries

    check_libraries()
    from dws.backup.encrypted.keys import RecoveryKey

    return RecoveryKey.parse(text)


def recovery_request(
    target: "Target | None",
    at: str | None,
    as_of: float | None,
    key_file: Path | None,
    allow_incomplete: bool,
) -> "RecoveryRequest | None":
    """Return what the flags ask for, or None without --from-backup."""
    if target is not None:
        from dws.backup.recovery.plan import RecoveryRequest

        return RecoveryRequest(target, at or "", as_of, key_file, allow_incomplete)
    if allow_incomplete or (at, as_of, key_file) != (None, None, None):
        raise click.UsageError("--at, --as-of, --backup-key and --allow-incomplete need --from-backup")
    return None


def pending_recovery(
    directory: HostDirectory, request: "RecoveryRequest", keys: Path
) -> "RecoveryPlan | None":
    """Check the backup and announce its recovery. Return None if this host has already recovered it."""
    from dws.backup.recovery.plan import earlier_recovery, plan_recovery

    earlier = earlier_recovery(directory, request)
    if earlier and earlier.is_finished:
        output.say(f"backup {earlier.backup} is already recovered here, so you can leave out --from-backup")
        plan = None
    else:
        plan = plan_recovery(directory, request, recovery_key(request.recovery_key_file), keys)
        output.say(f"recovering backup {plan.record.backup} from {request.place}")
        output.say(output.printable(_settings_text(plan)))
        if plan.keys is None:
            output.say(
                "the backup has no key file, so client keys and the secrets that are named below must be made"
                f" again; to keep them, start over with an empty host and the lost key file at {keys}"
            )
    # Child processes must not inherit the store's credentials.
    for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        os.environ.pop(variable, None)
    return plan


def _settings_text(plan: "RecoveryPlan") -> str:
    if plan.settings.keys() <= {PRIVATE}:
        return "the backup lacks the hosts' settings, so give flags such as --acme again, and any [config]"
    values = (f"{key}={text}" for key, text in plan.settings.items() if key != ACME_CA)
    return f"the backup's settings apply unless you change or unset them: {', '.join(values)}"


def report_recovered(plan: "RecoveryPlan") -> None:
    command = "backup" if isinstance(plan.request.target, Path) else "backup-schedule set"
    output.say(f"recovered backup {plan.record.backup}")
    output.say("access keys that were revoked after this backup work again; see `dws access-key ls`")
    output.say("This cluster sends no alerts yet. Unless it is a rehearsal, run: dws alert add URL")
    output.say(
        "This cluster makes no backups yet. If it replaces the lost one and is not a rehearsal, run:"
        f" dws {command} {shlex.quote(plan.request.place)}"
    )
