"""Operations on buckets, their settings and their customers' keys."""

from dws.tenancy.records import LockSettings
from tests.pairs.bulk.in_sequence import kill_and_continue
from tests.pairs.model import PASSWORD, QUOTA_BYTES, Bucket, Credential, Way
from tests.pairs.readers import new_key, new_token
from tests.pairs.step import Step, accepts_uploads, bucket_exists, operation
from tests.support.waiting import until

WEEK_S = 7 * 86_400


def empty_folder(step: Step) -> None:
    admin = step.cluster.admin
    admin.remove([record.name for record in admin.list(step.bucket.folder)])
    step.bucket.files = {}


@operation(40, accepts_uploads, lambda step: step.bucket.is_removed)
def create_bucket(step: Step) -> None:
    """Give the bucket's name to a new customer. Nobody revokes the previous customer's credentials."""
    name, customer = step.bucket_name, f"customer-{step.number}"
    previous = step.model.buckets.get(name)
    if previous and previous.files:
        empty_folder(step)  # a restore or a rebuild has brought files back
    is_public, has_history = step.flip("public"), step.pick("history", (True, True, False))
    step.cluster.admin.create_bucket(
        name, public=is_public, quota_bytes=QUOTA_BYTES, history_s=WEEK_S * has_history, is_site=True
    )
    key = new_key(step.cluster, f"key-{step.number}", f"/{name}/")
    area, way = next(step.model.protections)
    step.notes.append(f"protects /{area} by {way}")
    bucket = step.model.buckets[name] = Bucket(name, customer, key, is_public, has_history, area, way)
    if way is Way.SETTING:
        step.cluster.admin.set_password(bucket.folder + area, *PASSWORD.split(":"))
    if previous:
        bucket.former_keys = [*previous.former_keys, previous.key, *previous.tokens]
        bucket.links = dict(previous.links)
        bucket.inherited = set(step.cluster.versions(bucket.folder))


@operation(3, bucket_exists, accepts_uploads, lambda step: not step.bucket.has_object_lock)
def remove_bucket(step: Step) -> None:
    """Remove the customer with one command, or step by step, which leaves the key unrevoked."""
    bucket = step.bucket
    if step.cluster.has_app(bucket.name):
        step.cluster.stop_app(bucket.name)  # a running app prevents the removal
    step.cluster.remove_app_groups(bucket.name)
    if bucket.has_versioning or step.flip("recursive"):
        # The command revokes the customer's own key. This one survives, because it has another grant.
        shared = step.cluster.admin.create_access_key(f"key-{step.number}", write=[bucket.folder, "/other/"])
        for path in bucket.files:
            bucket.allow(path, None)
        kill_and_continue(step, "bucket", "rm", "--recursive", bucket.name)
        bucket.former_keys.append(bucket.key)
        bucket.key = Credential(shared.key.name, shared.token, (shared.key.id, shared.secret))
        bucket.files, bucket.is_public = {}, False
    else:
        if bucket.has_domain:
            step.cluster.admin.remove_domain(bucket.domain)
        empty_folder(step)
        step.cluster.admin.remove_bucket(bucket.name)
    bucket.is_removed, bucket.has_domain = True, False


@operation(2, bucket_exists, accepts_uploads, lambda step: not step.bucket.is_public)
def make_public(step: Step) -> None:
    step.cluster.admin.set_bucket(step.bucket.name, public=True)
    step.bucket.is_public = True


@operation(3, bucket_exists, lambda step: step.bucket.is_public)
def make_private(step: Step) -> None:
    step.cluster.admin.set_bucket(step.bucket.name, public=False)
    step.bucket.is_public = False


@operation(1, bucket_exists, lambda step: step.bucket.has_history)
def turn_history_off(step: Step) -> None:
    cluster, bucket = step.cluster, step.bucket
    cluster.admin.set_bucket(bucket.name, history_s=0)
    bucket.has_history = False
    until(
        lambda: not any(page.revision.dropped_at for page in cluster.versions(bucket.folder).values()),
        "the deletion of the history",
    )


@operation(3, bucket_exists, accepts_uploads, lambda step: not step.bucket.has_history)
def turn_history_on(step: Step) -> None:
    step.cluster.admin.set_bucket(step.bucket.name, history_s=WEEK_S)
    step.bucket.has_history, step.bucket.history_from = True, step.number


def no_bucket_is_locked(step: Step) -> bool:
    return not any(bucket.has_object_lock for bucket in step.model.buckets.values())


@operation(1, bucket_exists, accepts_uploads, no_bucket_is_locked)
def lock_new_versions(step: Step) -> None:
    """Only one bucket gets Object Lock, because such a bucket can never be removed."""
    step.cluster.admin.set_bucket(step.bucket.name, object_lock=LockSettings("compliance", WEEK_S))
    step.bucket.has_object_lock = step.bucket.has_versioning = True


@operation(2, bucket_exists, accepts_uploads)
def enable_versioning(step: Step) -> None:
    step.cluster.admin.set_bucket(step.bucket.name, versioning="enabled")
    step.bucket.has_versioning = True


@operation(2, bucket_exists, accepts_uploads)
def replace_key(step: Step) -> None:
    bucket = step.bucket
    if step.number % 2 == 0:
        step.cluster.admin.revoke_access_key(bucket.key.name)
    else:
        step.cluster.admin.set_access_key(bucket.key.name, write=["/other/"])
    bucket.former_keys.append(bucket.key)
    bucket.key = new_key(step.cluster, f"key-{step.number}", bucket.folder)


@operation(2, bucket_exists, lambda step: not step.bucket.tokens)
def issue_token(step: Step) -> None:
    step.bucket.tokens.append(new_token(step.cluster, f"token-{step.number}", step.bucket.folder))
