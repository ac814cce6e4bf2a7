"""The `dws bucket` commands that free the space of unfinished uploads and of earlier releases."""

from collections.abc import Sequence

import click
from msgspec.structs import asdict

from dws.bulk import unfinished_uploads
from dws.bulk.unfinished_uploads import UnfinishedUpload, list_uploads
from dws.cli import exits, output, prompts, times
from dws.cli.history_text import first_lines
from dws.cli.option_groups import examples
from dws.cli.session import Session, client_command
from dws.sdk.client import Client
from dws.tenancy.history import purge_command
from dws.tenancy.space import breakdown_text
from dws.tenancy.validation import checked_bucket

_older_than_option = click.option(
    "--older-than", "idle_s", metavar="TIME", type=times.keep_seconds,
    help="Only the uploads that have received no part for this long, such as 1d.",
)  # fmt: skip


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
