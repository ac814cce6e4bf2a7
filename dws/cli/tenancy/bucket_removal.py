"""`dws bucket rm --recursive`, which shows everything that belongs to a bucket, asks, and removes it."""

from collections.abc import Iterator
from math import inf

from dws.bulk.claim import earlier_run
from dws.bulk.removal.plan import RemovalPlan, Target
from dws.bulk.removal.stages import carry_out
from dws.bulk.removal.survey import survey
from dws.cli import output, prompts
from dws.cli.files.undo_notes import UndoNote, other_run_text
from dws.cli.history_text import command_text, undo_command
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.sdk.client import Client
from dws.tenancy.history import purge_command


def remove_with_contents(session: Session, name: str, *, yes: bool, dry_run: bool) -> None:
    target, asks = Target.of_bucket(name), prompts.must_ask("bucket rm -r", unless=yes or dry_run)
    with session.client() as client:
        with ProgressBar("find the files"):
            plan = client.internal.run(survey, target)
        prompts.preview(session, _plan_lines(plan), asks=asks)
        if asks:
            prompts.confirm_or_exit(f"remove the bucket {target.bucket} with all of this?")
        if not dry_run:
            confirmed, plan = plan.fingerprint, client.internal.run(survey, target) if asks else plan
            note = _undo_note(session, client, plan)
            with note.shown_on_failure(), ProgressBar("remove", plan.contents.pages) as bar:
                client.internal.run(carry_out, plan, confirmed, on_removed=bar.advance)
    session.print_json({"name": target.bucket, "dry_run": dry_run} | plan.document)
    outcome = f"removed the bucket {target.bucket}; its folder stays private"
    output.say("nothing was changed" if dry_run else output.printable(outcome))
    if not dry_run:
        note.show()


def _undo_note(session: Session, client: Client, plan: RemovalPlan) -> UndoNote:
    target, earlier = plan.target, client.internal.run(earlier_run, plan.target.as_change())
    if not (plan.history_s and (plan.contents.pages or earlier)):
        return UndoNote()
    # The history has the balancer's times, and this host's clock may differ.
    now = client.version_listing(target.prefix, limit=1).now
    began_at = earlier.started_at if earlier else now
    more = [other_run_text(earlier, now, covers_both=True)] if earlier else []
    reopen = command_text(session, "bucket", "reopen", target.bucket)
    steps = f"run `{reopen}` if it is gone, then `{undo_command(session, target.prefix, began_at)}`"
    return UndoNote(lines=[f"to undo this, {steps}, and add its domains and keys again", *more])


def _plan_lines(plan: RemovalPlan) -> Iterator[str]:
    contents, name = plan.contents, plan.target.bucket
    counts = {
        "file": contents.files, "release": contents.releases, "preview": contents.previews,
        "earlier S3 version": contents.versions, "unfinished upload": contents.uploads,
    }  # fmt: skip
    stored = ", ".join(output.counted(count, noun) for noun, count in counts.items() if count) or "no files"
    rows = {
        "revoke key": plan.keys,
        "remove domain": plan.domains,
        "remove proxy": plan.proxies,
        "remove redirect": plan.redirects,
        "remove certificate": plan.certificates,
        "remove site": contents.sites,
        "release app prefix": contents.apps,
        "remove bucket": [f"{name} ({output.bytes_text(contents.size_bytes)}): {stored}"],
        "keep key": [f"{key}, which loses only its grants for this bucket" for key in plan.shared_keys],
        "keep certificate": [f"{host}, which may cover other names" for host in plan.kept_certificates],
    }
    if plan.history_s:
        period = "forever" if plan.history_s == inf else f"for {output.duration_text(plan.history_s)}"
        rows["keep history"] = [f"{period.removesuffix(' 0 h')}, unless you run `{purge_command(name)}`"]
    else:
        rows["no history"] = ["the files cannot be brought back"]
    for label, texts in rows.items():
        yield from (f"{label:<19} {text}" for text in texts)
