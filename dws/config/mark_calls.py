"""The client methods for the marks of addresses that are public on purpose."""

from urllib.parse import unquote

from dws.config.change import Change, removed
from dws.config.changing import change, read_world
from dws.config.entries import entry
from dws.config.marks import mark_address, marked_addresses, marked_records, unconfirmed_marks, with_marks
from dws.errors import BadName, NotConfigured
from dws.routing.survey import Place
from dws.routing.validation import checked_domain
from dws.sdk.calls import ClientCalls
from dws.tenancy.bucket_history import prefix_problem
from dws.tenancy.config import ClusterConfig
from dws.tenancy.proxies import host_ids
from dws.tenancy.records import Domain, check_bucket_size
from dws.tenancy.validation import checked_host


class MarkCalls(ClientCalls):
    """The address of a mark is `HOST`, `HOST/PATH`, or `/BUCKET/PREFIX` for a gateway's own address."""

    async def marks(self) -> dict[str, bool]:
        """Return the marked addresses, each with False if only the upgrade, and no owner, has marked it."""
        config = await self.internal.config()
        unconfirmed = unconfirmed_marks(config)
        return {it: it not in unconfirmed for it in sorted(marked_addresses(config))}

    async def add_mark(self, address: str, *, by: str = "") -> None:
        """Let an address serve what a guard covers elsewhere, or confirm a mark of the upgrade.

        The mark also publishes the hidden files whose hidden name it spells. Raises BadName or NotFound.
        """
        config = (world := await read_world(self)).config
        address, changes = mark_address(config, place := _place(config, address)), []
        if note := unconfirmed_marks(config).get(address):
            changes.append(Change.to(config, removed(note, world.now), entry=entry("mark confirm", address)))
        for record in () if address in marked_addresses(config) else marked_records(config, [place]):
            if isinstance(record, Domain):
                record = checked_domain(config, record, host_ids(world.status))
            else:
                check_bucket_size(record, "the bucket has too many marks")
            changes.append(Change.to(config, record))
        await change(self, world, changes, by)

    async def remove_mark(self, address: str, *, by: str = "") -> None:
        """Remove a mark, so that its address withholds the files that are guarded elsewhere.

        Raises NotFound, or Unsafe if the address would go on passing guarded paths to an upstream.
        """
        config = (world := await read_world(self)).config
        address = mark_address(config, _place(config, address))
        if (owner := marked_addresses(config).get(address)) is None:
            raise NotConfigured(f"no such mark: {address}; see `dws mark ls`")
        wanted = with_marks(owner, without=address)
        await change(self, world, [Change.to(config, wanted, may_close=True)], by)


def _place(config: ClusterConfig, address: str) -> Place:
    host, slash, path = address.removeprefix("https://").removeprefix("http://").partition("/")
    if host:
        if (domain := config.domain_of(checked_host(host))) is None:
            raise NotConfigured(f"no such domain: {host}; the address of a folder starts with a slash")
        return Place(domain.host, f"/{unquote(path)}")
    if problem := prefix_problem(path) if slash else "is empty":
        raise BadName(f"the address {address[:80]!r} {problem}; write it like /docs/logos/")
    return Place("", f"/{path}/" if config.bucket(path) else f"/{path}")
