"""Writes down that an address is open on purpose, although a guard covers its paths elsewhere."""

from collections.abc import Iterable, Iterator
from typing import Any, TypeVar

from msgspec.structs import replace

from dws.config.change import Change, World, removed
from dws.config.entries import entry
from dws.protocol.addresses import url_path
from dws.routing.actions import Forward
from dws.routing.readers import Readers
from dws.routing.survey import Place, patterns_of
from dws.routing.withholding import is_marked
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.records import ROOT, Bucket, Domain, Rule, bucket_page, bucket_prefix
from dws.tenancy.records.withholding import UpgradeMark

_Owner = TypeVar("_Owner", bound=Bucket | Domain)


def marks_of(record: object) -> dict[str, Any]:
    """Return the marks of a domain, which are rules, or of a bucket, which are prefixes, by address."""
    if isinstance(record, Domain):
        return {record.host + it.path.removesuffix("/*").rstrip("/"): it for it in record.rules if it.public}
    if isinstance(record, Bucket):
        return {bucket_prefix(record.name) + it: it for it in record.public_despite_guards}
    return {}


def with_marks(record: _Owner, added: Iterable[Any] = (), without: str = "") -> _Owner:
    """Return a record with further marks in the form of `marks_of`, or without the mark of an address."""
    field = "rules" if isinstance(record, Domain) else "public_despite_guards"
    ended = marks_of(record).get(without)
    return replace(record, **{field: (*(it for it in getattr(record, field) if it != ended), *added)})


def unconfirmed_marks(config: ClusterConfig) -> dict[str, UpgradeMark]:
    """Return the notes on the marks that only the upgrade has asked for, by address."""
    return {it.address: it for it in config.in_use(UpgradeMark)}


def with_upgrade_marks(world: World, changes: list[Change]) -> list[Change]:
    """Return some changes with the unconfirmed marks that they lack, as far as those are still needed.

    Files and programs that are older than a mark thus go on working. A file that has the mark confirms it.
    """
    config, result = world.config, []
    if not (notes := unconfirmed_marks(config)):
        return changes
    records = (it.new for it in changes if it.host or isinstance(it.new, Bucket))
    before, after = Readers(config), Readers(config.with_records(*records))
    for change in changes:
        kept, given = [], marks_of(change.new)
        for address, mark in (it for it in marks_of(change.old).items() if it[0] in notes):
            may_stay = not (address in given or change.may_close or change.new.removed_at)
            if may_stay and any(_is_needed(before, after, it) for it in _places(change.host, address, mark)):
                kept.append(mark)
            elif change.mark or address not in given:
                logged = entry("mark confirm" if address in given else "mark rm", address)
                ended = removed(notes[address], world.now)
                result.append(Change.to(config, ended, is_implied=True, entry=logged))
        result.append(
            change._replace(new=with_marks(change.new, kept)).classified(config) if kept else change
        )
    return result


def _places(host: str, address: str, mark: Any) -> Iterator[Place]:
    return (Place(host, it) for it in (patterns_of(mark.path) if host else [f"{address}*"]))


def _is_needed(before: Readers, after: Readers, place: Place) -> bool:
    """Return True if a place offers the same as before, and has neither a guard nor another mark."""
    table, way = after.table(place.host), after.way(place.host, place.sample, has_file=True)
    # A policy may open other names than the sample.
    has_policy = after.config.buckets.get(top_folder(place.pattern), DEFAULTS).opened_prefixes
    if way.guards or (way.is_private and not has_policy) or is_marked(table, table.root + way.path):
        return False
    return _offered(before, place) == _offered(after, place)


def _offered(readers: Readers, place: Place) -> object:
    """Return the upstreams of a place, or else its folder."""
    action = readers.way(place.host, place.sample).action
    proxy = action.backend.proxy if type(action) is Forward else None
    return [it.url for it in proxy.upstreams] if proxy else readers.table(place.host).root


def marked_records(config: ClusterConfig, places: Iterable[Place]) -> list[Domain | Bucket]:
    """Return the domains and buckets of some places, with the marks that keep those places open."""
    domains: dict[str, Domain] = {}
    buckets: dict[str, Bucket] = {}
    for place in sorted(places):
        if found := place.host and config.domain_of(place.host):
            domain, mark = domains.get(found.host, found), Rule(path=mark_path(place), public=True)
            if mark not in domain.rules:
                domains[found.host] = with_marks(domain, [mark])
        else:
            name, prefix = mark_prefix(config, place)
            stored = config.records.get(bucket_page(name))
            bucket = buckets.get(name, stored if isinstance(stored, Bucket) else DEFAULTS)
            if not prefix.startswith(bucket.public_despite_guards):
                buckets[name] = with_marks(bucket, [prefix])
    return [*domains.values(), *buckets.values()]


def mark_address(config: ClusterConfig, place: Place) -> str:
    """Return the address of the mark for a place, as `marks_of` spells it."""
    if domain := place.host and config.domain_of(place.host):
        return domain.host + mark_path(place).rstrip("/")
    return place.pattern.partition("*")[0]


def marked_addresses(config: ClusterConfig) -> dict[str, Bucket | Domain]:
    """Return the record of each address that has a mark."""
    records: list[Bucket | Domain] = [*config.in_use(Bucket), *config.domains.values()]
    return {address: it for it in records for address in marks_of(it)}


def mark_path(place: Place) -> str:
    """Return the path of the rule that marks a place on a domain."""
    return url_path(place.pattern.removesuffix("/*").rstrip("/") or "/")


def mark_prefix(config: ClusterConfig, place: Place) -> tuple[str, str]:
    """Return the bucket and the key prefix that mark a place at a gateway's own address."""
    start, name = place.pattern.partition("*")[0], top_folder(place.pattern)
    return (name, start[len(name) + 2 :]) if config.bucket(name) else (ROOT, start[1:])
