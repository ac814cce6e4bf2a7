"""Computes the changes that make the records match a file, in a safe order. There is no I/O."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from dws.access.public_access import PublicAccess
from dws.declared.file import Entry, File
from dws.declared.sections import SECRET_ENV, SECTIONS, Section, World
from dws.declared.tables import BadValue, Place, Table, blaming, toml_value
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import hash_password
from dws.tenancy.records import Bucket, Domain, Proxy, SitePassword, page_of
from dws.tenancy.records.alerts import Receiver
from dws.tenancy.records.marks import Mark
from dws.tenancy.records.registry import removal_time
from dws.tenancy.validation import checked_host


class Change(NamedTuple):
    """The change of one record. `old` is None for a new record, and `new` is None for an empty page.

    Attributes:
        action: "add", "change", "remove", or "mark" if the record only gets another mark.
        values: The values of the file's table. A removal has none.
        secret: The record's new secret, or "" if that stays.
    """

    action: str
    section: Section[Any]
    name: str
    page: str
    old: Any
    new: Any
    mark: Mark
    values: Table
    place: Place = ()
    secret: str = ""

    def __repr__(self) -> str:
        return f"Change({self.action} {self.section.subject} {self.name})"

    @property
    def opens_bucket(self) -> bool:
        """True if a bucket gets more readers, or stops applying the passwords in its files."""
        if not isinstance(new := self.new, Bucket):
            return False
        old = self.old or Bucket(new.name)
        policies = (PublicAccess.of_policy(it) for it in (old, new))
        has_more = any(set(now) - set(before) for before, now in zip(*policies, strict=True))
        # Unless the file says otherwise, a folder that has files stays a site.
        ends_site = not new.is_site if self.old else new.is_site is False
        return has_more or bool(new.public and not old.public) or bool(old.is_site and ends_site)

    @property
    def order(self) -> tuple[int, str]:
        """Protections come first, then domains, and lifted guards last. Equal ones are written together."""
        if self.action == "mark":
            return 6, self.page
        if isinstance(self.new, Domain | Proxy):
            return 3, self.new.host
        if isinstance(self.new, SitePassword):
            return 5 if self.action == "remove" else 2, self.page
        return (4 if self.opens_bucket else 0) if isinstance(self.new, Bucket) else 1, self.page

    @property
    def details(self) -> list[str]:
        """The keys that the change removes and sets, as the lines of a diff. They hold no secret or hash."""
        if self.action == "mark" or self.new is None or removal_time(self.new):
            return []
        old, new = (list(_lines(self.section.table(it))) if it else [] for it in (self.old, self.new))
        kept = set(old).intersection(new)
        lines = [f"- {it}" for it in old if it not in kept] + [f"+ {it}" for it in new if it not in kept]
        if self.secret:
            return [*lines, "+ a new secret"]
        return lines or ["+ another order, host or hidden value"] * (self.action == "change")


def _lines(table: Table) -> Iterator[str]:
    for key, value in table.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            yield from (f"{key}: {toml_value(it)}" for it in value)
        else:
            yield f"{key} = {toml_value(value)}"


def records_in_use(world: World, section: Section[Any]) -> dict[str, tuple[str, Any]]:
    """Return the page and the record of each name in a section."""
    records = ((page, it) for page, it in world.config.records.items() if type(it) is section.record_type)
    return {section.name_of(it): (page, it) for page, it in records if section.is_in_use(world, page, it)}


def plan(file: File, world: World, marks: dict[str, Mark]) -> list[Change]:
    """Return the changes in the order of their writes. `marks` is by page. Raises BadValue.

    This gives `world` the domains as they will be.
    """
    changes: list[Change] = []
    world.config = world.config.changed(domains=_with_names_freed(file, world.config))
    for section in SECTIONS.values():
        current, declared = records_in_use(world, section), set[str]()
        taken = {page for page, _ in current.values()}
        for entry in (it for it in file.entries if it.section is section):
            with blaming(*entry.place):
                change = _declared(file.name, entry, world, current, marks, taken)
                if change.name in declared:
                    raise BadValue(f"the file declares the {section.subject} {change.name} twice; remove one")
            declared.add(change.name)
            taken.add(change.page)
            if change.action != "mark" or change.mark != marks.get(change.page):
                changes.append(change)
        for name, (page, old) in current.items():
            mark = marks.get(page, Mark())
            if name not in declared and (mark.file == file.name or _loses_domain(old, changes)):
                new = section.removed(world, old)
                # The mark of a revoked key tells its secret from a new one.
                mark = mark if removal_time(new) else Mark()
                changes.append(Change("remove", section, name, page, old, new, mark, {}))
    return sorted(changes, key=lambda it: it.order)


def _with_names_freed(file: File, config: ClusterConfig) -> dict[str, Domain]:
    """Return the domains without the host names that the file drops, so that it can give them to others."""
    domains = {
        host: it for host, it in config.domains.items() if config.declared_by(page_of(it)) != file.name
    }
    for entry in (it for it in file.entries if it.section.record_type is Domain):
        with blaming(*entry.place):
            if old := config.domains.get(checked_host(entry.name)):
                kept = set(map(checked_host, entry.values.get("aliases", ())))
                domains[old.host] = replace(old, aliases=tuple(it for it in old.aliases if it in kept))
    return domains


def _loses_domain(record: object, changes: list[Change]) -> bool:
    """Return True for a proxy that ends with its domain, or that would return with a domain that is added."""
    return isinstance(record, Proxy) and any(
        it.name == record.host and isinstance(it.new, Domain) and it.action in ("add", "remove")
        for it in changes
    )


def _declared(
    file_name: str, entry: Entry, world: World, current: dict[str, tuple[str, Any]], marks: dict[str, Mark],
    taken: set[str],
) -> Change:  # fmt: skip
    section = entry.section
    blank = section.blank(world, entry.name, entry.values)
    name = section.name_of(blank)
    page, old = current.get(name) or (section.page_for(blank, taken), None)
    before = marks.get(page, Mark()) if old else Mark()
    values = dict.fromkeys(before.keys) | entry.values
    new = section.wanted(world, blank, old or blank, values)
    secret, digest = section.secret(world, values), b"" if "hash" in values else before.secret
    if secret:
        digest = hash_password(secret, world.status.cluster + page.encode())[:12]
    elif section.needs_secret and not old and "hash" not in values:
        advice = f"set the variable {values[SECRET_ENV]}" if SECRET_ENV in values else "name its variable"
        raise BadValue(f"the new {section.subject} needs its secret; {advice}", SECRET_ENV)
    # Whether an alert's URL is valid depends on its other keys.
    if digest == before.secret and (new == old or not isinstance(new, Receiver)):
        secret = ""
    action = "add" if old is None else "change" if new != old or secret else "mark"
    if action != "mark" and isinstance(new, Proxy):
        new = replace(new, changed_at=world.now)
    mark = Mark(file_name, tuple(it for it in section.optional if it in entry.values), digest)
    return Change(action, section, name, page, old, new, mark, values, entry.place, secret)
