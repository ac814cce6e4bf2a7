"""Operations on a bucket's files and their history."""

import signal
import subprocess
import sys
import time
from base64 import b64encode
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from urllib.parse import quote

from dws.errors import Full, Refused, TooFewServers
from dws.tenancy.records import LifecycleRule
from tests.pairs.bulk.in_sequence import kill_and_continue
from tests.pairs.cluster import STAGE_IDLE_S, WITHIN_S
from tests.pairs.model import (
    DRAFT,
    HEADERS,
    MEMBERS_PAGE,
    PATHS,
    PLAIN_FILES,
    PREVIEW,
    QUOTA_BYTES,
    RELEASE_PAGE,
    Credential,
    Metadata,
    Way,
)
from tests.pairs.readers import answer_to, s3_client
from tests.pairs.step import Step, accepts_uploads, bucket_exists, operation
from tests.support.launcher.commands import process_environment
from tests.support.waiting import until
from tests.web.console.api_client import Api

DAY_S = 86_400
#: A program that starts to upload a page with a name and a size, and dies once the cluster has admitted it.
KILLED_UPLOAD = """
import os, signal, sys
from dws.cli.session import Session
from dws.sdk.inputs.sources import SizedStream

class FatalStream:
    def read(self, length):
        os.kill(os.getpid(), signal.SIGKILL)

Session().client().put({sys.argv[1]: SizedStream(FatalStream(), int(sys.argv[2]))})
"""


def store(step: Step, path: str) -> None:
    """Put a file whose own date is a year ago. Its metadata is as unique as its content."""
    bucket, content = step.bucket, step.new_content(path)
    name, checksum = bucket.folder + path, b64encode(sha256(content.body).digest()).decode()
    kind, modified, extra = step.model.metadata[content] = Metadata(
        f"text/x-step-{step.number}",
        time.time() - 365 * DAY_S,
        {"x-amz-checksum-sha256": checksum, "x-amz-tagging": f"step={step.number}"},
    )
    with step.may_fail(Full, TooFewServers, when=not step.cluster.accepts_uploads):
        step.cluster.admin.put(
            {name: content.body}, content_types={name: kind}, modified={name: modified}, extras={name: extra}
        )
        bucket.acknowledged.add(content)
        bucket.expect(path, content)
        if bucket.has_object_lock:
            bucket.locked.add(content)


def delete(step: Step, path: str) -> None:
    step.cluster.admin.remove([step.bucket.folder + path])
    step.bucket.expect(path, None)


def removable_paths(step: Step) -> list[str]:
    return sorted(step.bucket.files.keys() - {RELEASE_PAGE, PREVIEW})


@operation(12, bucket_exists)
def put(step: Step) -> None:
    store(step, step.pick("path", PLAIN_FILES))


@operation(6, bucket_exists, accepts_uploads)
def put_with_password(step: Step) -> None:
    if HEADERS not in step.bucket.files:
        store(step, HEADERS)
    store(step, MEMBERS_PAGE)


@operation(6, bucket_exists, removable_paths)
def remove(step: Step) -> None:
    path = step.pick("path", removable_paths(step))
    if path == HEADERS:
        delete(step, MEMBERS_PAGE)
    delete(step, path)


@operation(1, bucket_exists, accepts_uploads, removable_paths)
def use_limited_key(step: Step) -> None:
    """A key with --no-delete and --no-list is refused in every state of the bucket, and changes nothing."""
    cluster, folder = step.cluster, step.bucket.folder
    name = folder + step.pick("path", removable_paths(step))
    made = cluster.admin.create_access_key(f"key-{step.number}", write=[folder], no_delete=True, no_list=True)
    key = Credential(made.key.name, made.token, (made.key.id, made.secret))
    s3, console = s3_client(cluster, key), Api(cluster.console, key.token)
    for request in (
        partial(s3, f"DELETE {quote(name)}"),
        partial(s3, f"GET {folder}?versions"),
        partial(console.send, "DELETE", "folder", path=folder),
    ):
        assert b"lacks the right to" in answer_to(request).body
    cluster.admin.revoke_access_key(key.name)


@operation(2, bucket_exists, removable_paths)
def remove_recursively(step: Step) -> None:
    """Remove all files but the releases. This works on full disks, and with a server down."""
    paths = removable_paths(step)
    for path in paths:
        step.bucket.allow(path, None)
    kill_and_continue(step, "rm", "--recursive", "--allow-unseen", step.bucket.folder)
    for path in paths:
        step.bucket.expect(path, None)


@operation(8, bucket_exists, accepts_uploads, removable_paths)
def move(step: Step) -> None:
    """The customer renames a file. A taken name, a lost password or hold, and another bucket are refused."""
    bucket, console = step.bucket, Api(step.cluster.console, step.bucket.key.token)
    source = step.pick("source", removable_paths(step))
    is_kept_in = bucket.area and (
        bucket.way is not Way.SETTING or (bucket.has_visitors and source != HEADERS)
    )
    if source not in PLAIN_FILES and not is_kept_in:
        store(step, source := DRAFT)  # that move could be harmless, which the model cannot express
    if source == HEADERS and MEMBERS_PAGE not in bucket.files:
        store(step, MEMBERS_PAGE)
    target = step.pick("target", [path for path in PLAIN_FILES if path != source])

    def status_for(folder: str) -> int:
        names = {"source": bucket.folder + source, "target": folder + target}
        return answer_to(lambda: console.send("POST", "moves", **names, across_buckets=True)).status

    for other in step.model.buckets.values():
        assert other is bucket or status_for(other.folder) == HTTPStatus.FORBIDDEN
    is_allowed = source in PLAIN_FILES and target not in bucket.files
    if is_allowed and bucket.has_object_lock:
        step.cluster.admin.set_legal_hold(bucket.folder + source, True)
        assert status_for(bucket.folder) != HTTPStatus.OK, "the move has left a legal hold behind"
        step.cluster.admin.set_legal_hold(bucket.folder + source, False)
    status = status_for(bucket.folder)
    assert status == (HTTPStatus.OK if is_allowed else HTTPStatus.CONFLICT), f"the move got {status}"
    if is_allowed:
        bucket.expect(target, bucket.files.pop(source))
        bucket.moved.add((target, bucket.files[target]))


@operation(1, bucket_exists, accepts_uploads)
def abort_multipart_upload(step: Step) -> None:
    send, content = s3_client(step.cluster, step.bucket.key), step.new_content(PLAIN_FILES[0])
    upload = send.start_upload(step.bucket.folder + content.path)
    assert send(f"PUT {upload}&partNumber=1", content.body).status == HTTPStatus.OK
    if step.flip("with the command"):
        step.cluster.command("bucket", "abort-uploads", step.bucket.name, "--yes")
        assert send(f"GET {upload}").code == "NoSuchUpload"
    else:
        assert send(f"DELETE {upload}").status == HTTPStatus.NO_CONTENT


@operation(0.7, bucket_exists, accepts_uploads)
def kill_upload_twice(step: Step) -> None:
    """Each upload claims most of the quota, so the second is admitted only if the first claim has ended."""
    name, size_bytes = f"{step.bucket.folder}video.mp4", QUOTA_BYTES * 2 // 3
    command = [sys.executable, "-P", "-c", KILLED_UPLOAD, name, str(size_bytes)]
    environment = process_environment(step.cluster.variables_for(["put"]))

    def is_admitted() -> bool:
        result = subprocess.run(command, env=environment, timeout=WITHIN_S, capture_output=True, check=False)
        was_killed = result.returncode == -signal.SIGKILL
        assert was_killed or b"quota exceeded" in result.stderr, result.stderr
        return was_killed

    until(is_admitted, "room in the quota", every_s=STAGE_IDLE_S / 2)
    until(is_admitted, "the killed upload to release its quota", every_s=STAGE_IDLE_S / 2)


@operation(10, bucket_exists, lambda step: step.bucket.has_history and len(step.bucket.moments) > 1)
def undo(step: Step) -> None:
    """An undo brings back the files of an earlier moment, or is refused and changes nothing."""
    bucket = step.bucket
    target = step.pick("target", ("", "", "members/", HEADERS))
    to_step = step.pick("to_step", list(bucket.moments)[-6:-1])
    then, files = bucket.moments[to_step]
    is_in_history = to_step >= bucket.history_from
    # Undoing only a part can separate a page from its password, and undoing a first deploy uncovers files.
    may_expose = bool(target) or (RELEASE_PAGE in bucket.files and RELEASE_PAGE not in files)
    may_expose |= HEADERS in bucket.files and HEADERS not in files
    may_expose |= bucket.guards_all_by_file and RELEASE_PAGE in bucket.files
    # What was removed while the bucket was private must not come back in public.
    may_expose |= bucket.has_visitors and to_step < bucket.closed_until
    with step.may_fail(Refused, when=may_expose or not is_in_history):
        left_alone = step.cluster.admin.undo(bucket.folder + target, then, allow_unseen=True).left
        assert not (left_alone and is_in_history), f"the undo left out {left_alone}"
        for path in PATHS:
            if path.startswith(target) and bucket.folder + path not in left_alone:
                if path not in bucket.files and not is_in_history:
                    bucket.allow(path, None)  # a page that was removed and purged leaves no trace
                bucket.expect(path, files.get(path))
        if bucket.serves_plain_files and is_in_history:
            private = set(bucket.shown_to_visitors().values()) - bucket.opened
            assert not private, f"the undo has published {private}"


@operation(1, bucket_exists)
def purge_history(step: Step) -> None:
    step.cluster.admin.purge(step.bucket.folder)
    step.bucket.history_from = step.number


@operation(3, bucket_exists, accepts_uploads)
def expire_after_90_days(step: Step) -> None:
    """The rules stay in force and must remove nothing, because no upload is that old, tagged or large."""
    rules = [
        LifecycleRule(expire_s=90 * DAY_S),
        LifecycleRule(expire_at=DAY_S, tags=(("state", "deleted"),)),
        LifecycleRule(expire_at=DAY_S, larger_than_bytes=QUOTA_BYTES),
    ]
    step.cluster.admin.set_bucket(step.bucket.name, lifecycle=rules)


@operation(4, bucket_exists, accepts_uploads)
def expire_now(step: Step) -> None:
    """Apply a rule whose date has passed, until the files with its prefix are gone."""
    admin, bucket = step.cluster.admin, step.bucket
    store(step, DRAFT)  # its removal shows that the rule has examined HEADERS
    paths = [path for path in removable_paths(step) if path != HEADERS]
    prefix = step.pick("prefix", ["", "_", *(path[0] for path in paths)])
    due = [path for path in paths if path.startswith(prefix)]
    limit_bytes = QUOTA_BYTES if step.number % 2 else None  # every file is smaller
    rule = LifecycleRule(prefix=prefix, expire_at=DAY_S, smaller_than_bytes=limit_bytes)
    admin.set_bucket(bucket.name, lifecycle=[rule])
    until(lambda: not any(admin.stat([bucket.folder + path for path in due])), f"{due} to expire")
    admin.set_bucket(bucket.name, lifecycle=[])
    for path in due:
        bucket.expect(path, None)
    if HEADERS.startswith(prefix):
        bucket.allow(HEADERS, None)
        if MEMBERS_PAGE not in bucket.files:
            delete(step, HEADERS)  # whether the rule has reached it yet depends on timing
