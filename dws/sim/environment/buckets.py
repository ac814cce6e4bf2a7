"""The buckets of a simulation with history. Their periods are short enough to end during a run."""

from random import Random
from typing import Final

from dws.protocol.messages import LOCK_MODES
from dws.tenancy.records import ENABLED, Bucket, LifecycleRule, LockSettings

#: The folders of the workload's pages, in turn. The last one has no history.
_FOLDERS: Final = ("locked", "short", "long", "versioned", "locked", "plain")


def page_names(count: int) -> list[str]:
    return [f"/{_FOLDERS[number % len(_FOLDERS)]}/page-{number}" for number in range(count)]


def buckets_for(seed: int, created_at: float) -> dict[str, Bucket]:
    """Return the settings of each bucket, by name."""
    rng = Random(f"buckets {seed}")
    rules = (LifecycleRule(noncurrent_s=2, expire_markers=True),)
    buckets = (
        Bucket("short", created_at=created_at, history_s=rng.choice([1, 3])),
        Bucket("long", created_at=created_at, history_s=7 * 86_400),
        Bucket("versioned", created_at=created_at, history_s=0, versioning=ENABLED, lifecycle=rules),
        Bucket(
            "locked", created_at=created_at, history_s=rng.choice([0, 2]), versioning=ENABLED,
            object_lock=LockSettings(rng.choice(LOCK_MODES), 4), lifecycle=rng.choice([(), rules]),
        ),
    )  # fmt: skip
    return {bucket.name: bucket for bucket in buckets}


def bucket_of(buckets: dict[str, Bucket], name: str) -> Bucket | None:
    """Return the bucket of a page, or None if the page has no history."""
    return buckets.get(name.split("/")[1])
