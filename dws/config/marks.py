"""Writes down that an address is open on purpose, although a guard covers its paths elsewhere."""

from collections.abc import Iterable

from msgspec.structs import replace

from dws.protocol.addresses import url_path
from dws.routing.survey import Place
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.records import ROOT, Bucket, Domain, Rule, bucket_page


def marked_records(config: ClusterConfig, places: Iterable[Place]) -> list[Domain | Bucket]:
    """Return the domains and buckets of some places, with the marks that keep those places open."""
    domains: dict[str, Domain] = {}
    buckets: dict[str, Bucket] = {}
    for place in sorted(places):
        if found := place.host and config.domain_of(place.host):
            domain, mark = domains.get(found.host, found), Rule(path=mark_path(place), public=True)
            if mark not in domain.rules:
                domains[found.host] = replace(domain, rules=(*domain.rules, mark))
        else:
            name, prefix = mark_prefix(config, place)
            stored = config.records.get(bucket_page(name))
            bucket = buckets.get(name, stored if isinstance(stored, Bucket) else DEFAULTS)
            if not prefix.startswith(bucket.public_despite_guards):
                buckets[name] = replace(bucket, public_despite_guards=(*bucket.public_despite_guards, prefix))
    return [*domains.values(), *buckets.values()]


def mark_path(place: Place) -> str:
    """Return the path of the rule that marks a place on a domain."""
    return url_path(place.pattern.removesuffix("/*").rstrip("/") or "/")


def mark_prefix(config: ClusterConfig, place: Place) -> tuple[str, str]:
    """Return the bucket and the key prefix that mark a place at a gateway's own address."""
    start, name = place.pattern.partition("*")[0], top_folder(place.pattern)
    return (name, start[len(name) + 2 :]) if config.bucket(name) else (ROOT, start[1:])
