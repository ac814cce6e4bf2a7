"""The `dws import` command, which copies buckets from another S3 server."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import click
import msgspec

from dws.backup.encrypted.scratch import scratch_database
from dws.backup.stores.s3_access import S3Access, S3Location
from dws.cli import exits, output, prompts
from dws.cli.backups.options import check_endpoint
from dws.cli.help_layout import examples
from dws.cli.local_path import LocalPath
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.importing.iam import KeyChanges, KeyImport
from dws.importing.iam_export import read_export
from dws.importing.job import BucketReport, ImportJob, source_buckets
from dws.importing.omissions import OmissionLog
from dws.importing.source import Source
from dws.importing.source_settings import Part, access_in
from dws.tenancy.records import Bucket


@examples("""
  dws import s3://media                    copy one bucket
  dws import s3://media/photos             copy one folder
  dws import s3:// --dry-run               show what an import of all buckets would do
  dws import s3:// --iam old-iam-info.zip  also keep the keys of MinIO's users
""")
@click.command("import")
@click.argument("url", metavar="s3://[BUCKET[/PREFIX]]")
@click.option(
    "--iam", metavar="ZIP", type=LocalPath(dir_okay=False, path_type=Path),
    help="Import the access keys in this file from `mc admin cluster iam export`.",
)  # fmt: skip
@click.option("--decrypt", is_flag=True, help="Copy encrypted objects too, and store them unencrypted.")
@prompts.allow_public_option
@prompts.dry_run_option
@prompts.yes_option
@client_command
def import_(
    session: Session, /, url: str, iam: Path | None, decrypt: bool, allow_public: bool, dry_run: bool,
    yes: bool,
) -> int:  # fmt: skip
    """Copy buckets from MinIO or another S3 server.

    AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, name the source, which is
    only read. Objects keep their headers, tags, versions and locks. Buckets keep their versioning, Object
    Lock, lifecycle rules, CORS rules, tags and read policy.

    Run it again to copy the source's changes and deletions. Files and settings that were changed in dws are
    never replaced. Everything that is left out is named, and causes exit code 5.
    """
    location, export = _location_in(url), read_export(iam) if iam else None
    access, asks = S3Access.from_environment(), not (yes or dry_run)
    check_endpoint(session, access)
    flags = {"--decrypt": decrypt, "--allow-public": allow_public, f"--iam={iam and iam.absolute()}": iam}
    prefix = location.prefix and f"{location.prefix}/"
    with (
        session.client() as client,
        closing(Source(access, decrypt=decrypt, prefix=prefix, samples=yes and not dry_run)) as source,
        scratch_database() as scratch,
    ):
        log = OmissionLog(scratch, lambda it: output.warn_of_each([f"{it.where}: {it.reason}"]))
        names = source_buckets(client, source, location.bucket)
        job = ImportJob(
            client, source, names, log, has_keys=session.cluster_has_keys, allow_public=allow_public
        )
        with ProgressBar("survey") as bar:
            job.survey(bar)
        keys = KeyChanges([], [], [])
        origin = access.access_key_id, access.endpoint
        if export is not None:
            locked = [it.name for it in job.reports if it.settings and it.settings.object_lock]
            keys = KeyImport(client, export, job.accepted, log, *origin).survey(locked)
        prompts.preview(session, _plan_lines(job, source, keys, log.count), asks=asks)
        if asks:
            prompts.require_terminal("the import")
            prompts.confirm_or_exit(f"Import from {access.endpoint or 'Amazon S3'}?")
        if not dry_run:
            _run(job, [str(location), *filter(flags.get, flags)])
            if export is not None:
                keys = KeyImport(client, export, job.accepted, log, *origin).apply()
        if session.json:
            run = {"dry_run": dry_run, "downloaded_bytes": source.downloaded_bytes}
            output.emit_json(run | _document(job, keys, log))
        elif not dry_run:
            output.data_lines(_result_lines(job, keys, log.count))
    return exits.CONFLICT if log.count else exits.OK


def _location_in(url: str) -> S3Location:
    """Return what a URL names. The bucket is "" for all buckets."""
    if url.strip().lower() == "s3://":
        return S3Location("")
    if not url.strip().lower().startswith("s3://"):
        raise click.UsageError(
            "the source must be s3://BUCKET, or s3:// for all buckets; put its address in AWS_ENDPOINT_URL"
        )
    return S3Location.parse(url)


def _run(job: ImportJob, arguments: list[str]) -> None:
    try:
        with ProgressBar("import") as bar:
            job.run(bar, arguments)
    except BaseException:
        output.say("the import is incomplete; to continue it, run the same command again")
        raise


def _plan_lines(job: ImportJob, source: Source, keys: KeyChanges, omissions: int) -> Iterator[str]:
    for report in job.reports:
        if (survey := report.survey) and report.settings:
            yield (
                f"{report.name}: copy {survey.to_copy:,} of {output.counted(survey.versions, 'version')}"
                f" ({output.bytes_text(survey.to_copy_bytes)}), update {survey.to_update:,},"
                f" remove {survey.to_remove:,}"
            )
            yield from (f"  {it}" for it in _settings_lines(report.settings))
            if source.bucket(report.name).always_encrypts:
                yield "  dws stores the objects unencrypted, even if the provider encrypts them at rest"
            if source.bucket(report.name).is_sampled:
                yield "  only a sample of the versions was checked for being readable; --dry-run checks all"
        else:
            yield f"{report.name}: skip"
    for verb, changed in (("create", keys.created), ("update", keys.updated)):
        for key in changed:
            yield f"{verb} the access key {key.name}: {key.grants_text}"
            if key.restriction_text:
                yield f"  {key.restriction_text}"
    copies, free = output.counted(job.capacity.copies, "copy"), output.bytes_text(job.capacity.free_bytes)
    yield f"{output.bytes_text(job.needed_bytes)} will be copied, and {free} fit in the cluster with {copies}"
    if omissions:
        yield f"{output.counted(omissions, 'warning')} about what cannot be carried over"


def _settings_lines(bucket: Bucket) -> Iterator[str]:
    access = access_in(bucket)
    if not any(access):
        yield "no public access"
    for verb, keys in (("read", access.resources), ("list", [f"{it}*" for it in access.listable])):
        if keys:
            yield f"anyone can {verb} {', '.join(f'/{bucket.name}/{it}' for it in keys)}"
    if parts := [it.value for it in Part if it is not Part.PUBLIC and it.of(bucket)]:
        yield f"with {', '.join(parts)}"


def _result_lines(job: ImportJob, keys: KeyChanges, omissions: int) -> Iterator[str]:
    headings = ("BUCKET", ">COPIED", ">UPDATED", ">REMOVED", ">SAME KEYS", ">DIFFERENT", ">ONLY IN DWS")
    yield f"\n{output.table(headings, map(_result_row, job.reports))}"
    if any(keys):
        yield f"access keys: {', '.join(f'{len(some):,} {state}' for state, some in keys._asdict().items())}"
    if omissions:
        yield f"the import ended with {output.counted(omissions, 'omission')}; see the warnings"
    else:
        yield "the import is complete"


def _result_row(report: BucketReport) -> list[str]:
    if not ((done := report.changes) and (found := report.comparison)):
        return [report.name, *"------"]
    counts = (done.copied, done.updated, done.removed, found.same, found.different, found.only_in_dws)
    return [report.name, *(f"{it:,}" for it in counts)]


def _document(job: ImportJob, keys: KeyChanges, log: OmissionLog) -> dict[str, object]:
    buckets = [
        {
            "name": it.name,
            "public": it.settings and access_in(it.settings).resources,
            "listable": it.settings and it.settings.listable_prefixes,
            "survey": it.survey and it.survey._asdict(),
            "changes": msgspec.to_builtins(it.changes),
            "comparison": msgspec.to_builtins(it.comparison),
            "error": it.error or None,
        }
        for it in job.reports
    ]
    return {
        "buckets": buckets,
        "needed_bytes": job.needed_bytes,
        "free_bytes": job.capacity.free_bytes,
        "access_keys": {state: [it.document for it in some] for state, some in keys._asdict().items()},
        "omission_count": log.count,
        "omissions": [it._asdict() for it in log.first],
    }
