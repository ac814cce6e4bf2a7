"""Compares a cluster with what it has acknowledged."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

import dws
from dws.errors import DwsError, Locked, NotFound
from dws.protocol.messages import Action, Step
from loadgen.drill.stage import is_settled
from tests.cluster.damage.contents import BUCKETS, Contents, Version
from tests.cluster.damage.copies import Copy, copies_in
from tests.cluster.troubles.visitors import Page, protected_problem, visit
from tests.support.launcher.cluster import accepts_uploads
from tests.support.launcher.hosts import Host, HostCluster
from tests.support.waiting import until

_TIMEOUT_S = 5.0
_THREADS = 64


class NotYetError(Exception):
    """Something is unavailable, which is allowed while a repair runs."""


def expect(holds: object, problem: str) -> None:
    if not holds:
        raise NotYetError(problem)


def _versions(client: dws.Client, prefix: str) -> list:
    """Return all versions. A busy balancer may need several replies for a few of them."""
    found = (reply := client.version_listing(prefix)).versions
    while reply.more:
        reply = client.version_listing(prefix, after=reply.after, after_version=reply.after_version)
        found += reply.versions
    return found


class Checks:
    """The checks of one round. What must never happen is an `assert`, and what may take time an `expect`.

    Attributes:
        healthy: The copies that were intact just after the fault.
        destroyed: The versions whose only copy was hit. Only a single host can have any.
        stray: The file that the fault has added.
    """

    def __init__(self, cluster: HostCluster, contents: Contents, patience_s: float) -> None:
        self._cluster, self._contents, self._patience_s = cluster, contents, patience_s
        self._copies = min(2, len(cluster.hosts))
        self.healthy: set[Copy] = set()
        self.destroyed: set[Version] = set()
        self.stray: Path | None = None

    def find_copies(self) -> set[Copy]:
        stores = [host.directory.webserver for host in self._cluster.hosts]
        return {copy for store in stores for copy in copies_in(store, self._contents.parts, self.stray)}

    def wait_until_repaired(self) -> None:
        """Wait for the disks and the hosts. This reads no file through dws, so the scrubber gets no help."""
        self._wait_for(self._disks, self._hosts)

    def wait_until_all_hold(self) -> None:
        self._wait_for(self._listing, self._sites, self._files, self._locks, self._keys)
        self.wait_until_repaired()

    def wait_until_healthy(self) -> None:
        """Check everything, including the writes during a fault, and wait until `dws doctor` agrees."""
        self._wait_for(self._hosts)
        self.wait_until_all_hold()
        self._wait_for(self._outcomes, self._doctor)

    def visit_public_sites(self) -> None:
        """Visit each public page on each host, without a second chance."""
        pages = self._contents.public.items()
        with ThreadPoolExecutor(_THREADS) as pool:
            for done in [pool.submit(self.visit, host, *it) for host in self._cluster.hosts for it in pages]:
                done.result()

    def wait_for_last_known_state(self, host: Host) -> None:
        """Check the deployed public site on a host that has no balancer to ask."""
        pages = {page: it for page, it in self._contents.public.items() if page.domain == "shop.test"}
        self._wait_for(lambda _: [self.visit(host, *it) for it in pages.items()])

    def _wait_for(self, *checks) -> None:
        problem = ""

        def all_hold() -> bool:
            nonlocal problem
            problem = ""
            try:
                with self._cluster.client(timeout_s=_TIMEOUT_S) as client:
                    for check in checks:
                        check(client)
            except (NotYetError, DwsError, OSError, HTTPException) as error:
                problem = f"{check.__name__.strip('_')}: {error!r}"
                for host in self._cluster.hosts:
                    assert not host.process.poll(), f"a host has exited: {host.log[-300:]}"
            return not problem

        try:
            until(all_hold, "the repair", self._patience_s, every_s=0.2)
        except AssertionError as error:
            raise AssertionError(f"{error} {problem}") from None

    def _disks(self, _client: dws.Client) -> None:
        assert not self.stray or self.stray.exists(), "the stray file was deleted or moved"
        found = self.find_copies()
        # A search can miss a copy that compaction is moving, so these checks are repeated.
        healthy, kept = (Counter(it.version for it in some) for some in (self.healthy, self.healthy & found))
        deleted = [it.name for it, count in healthy.items() if kept[it] < min(count, self._copies)]
        expect(not deleted, f"{len(deleted)} healthy copies were deleted, such as {deleted[:3]}")
        counts = Counter(it.version for it in found)
        lacking = [
            it.name for it in self._contents.parts.keys() - self.destroyed if counts[it] < self._copies
        ]
        expect(not lacking, f"{len(lacking)} files lack a copy, such as {lacking[:3]}")

    def _hosts(self, client: dws.Client) -> None:
        status, hosts = client.status(), self._cluster.hosts
        expect(sum(map(accepts_uploads, status.servers)) == len(hosts), "a web server accepts no uploads")
        expect(status.copies == self._copies, f"the cluster keeps {status.copies} copies")
        expect(len(hosts) == 1 or is_settled(status), f"the repair is unfinished: {status.repair}")
        for host in hosts:
            with host.client(timeout_s=_TIMEOUT_S) as local:  # as commands on that host connect
                local.ping()
        if len(hosts) == 3:
            listed = hosts[0].command("host", "ls", "--json", check=False).stdout
            expect('"survives_any_host":true' in listed.replace(" ", ""), "not highly available")

    def _listing(self, client: dws.Client) -> None:
        listed = {
            (Version(it.name, it.version), it.revision.is_current)
            for bucket in BUCKETS
            for it in _versions(client, f"/{bucket}/")
            if it.record and "/_dws-" not in it.name
        }
        known = [it for it in self._contents.parts if it.name.split("/")[1] in BUCKETS]
        expected = {(it, self._contents.current.get(it.name) == it) for it in known}
        assert listed <= expected, f"removed or unknown versions are listed: {sorted(listed - expected)[:3]}"
        assert listed == expected, f"acknowledged versions are not listed: {sorted(expected - listed)[:3]}"

    def _files(self, client: dws.Client) -> None:
        contents = self._contents

        def read(reader: dws.Client, version: Version) -> None:
            content = reader.get(version.name, version=version.number)
            assert content == contents.content(version), f"wrong bytes for {version}"

        def read_destroyed(version: Version) -> None:
            with suppress(DwsError):
                read(impatient, version)

        with self._cluster.client(timeout_s=0.5) as impatient, ThreadPoolExecutor(_THREADS) as pool:
            list(pool.map(read_destroyed, self.destroyed))
        for version in contents.parts.keys() - contents.current.values() - self.destroyed:
            read(client, version)
        files = {
            name: contents.content(it) for name, it in contents.current.items() if it not in self.destroyed
        }
        wrong = [name for name, content in client.get_many(list(files)).items() if content != files[name]]
        assert not wrong, f"wrong bytes for {wrong[:3]}"
        for name, held in self._cluster.copies(files).items():
            expect(list(held.values()).count(files[name]) >= self._copies, f"a copy of {name} is unreadable")

    def _outcomes(self, client: dws.Client) -> None:
        for name, allowed in self._contents.outcomes.items():
            try:
                found = client.get(name)
            except NotFound:
                found = None
            assert found in allowed, f"{name} is {'lost' if found is None else 'back, or has wrong bytes'}"

    def _doctor(self, _client: dws.Client) -> None:
        result = self._cluster.hosts[0].command("doctor", check=False)
        expect(not result.exit_code, result.output)

    def _sites(self, _client: dws.Client) -> None:
        contents = self._contents
        with ThreadPoolExecutor(_THREADS) as pool:
            visits = []
            for host in self._cluster.hosts:
                protected, members = (
                    [*contents.behind_passwords, *contents.private],
                    contents.behind_passwords,
                )
                visits += [pool.submit(self.visit_protected, host, page) for page in protected]
                visits += [pool.submit(self.visit, host, *it) for it in contents.public.items()]
                visits.append(pool.submit(self.visit, host, *next(iter(members.items())), signs_in=True))
        # An unavailable page must not hide a failed assertion about another one.
        for done in sorted(visits, key=lambda it: isinstance(it.exception(), NotYetError)):
            done.result()

    def visit_protected(self, host: Host, page: Page) -> None:
        assert not (problem := protected_problem(visit(host.url, page), False)), f"{page} was {problem}"

    def visit(self, host: Host, page: Page, version: Version, signs_in: bool = False) -> None:
        response = visit(host.url, page, signs_in=signs_in)
        where = f"{''.join(page)} on {host.directory.path.name}"
        if version not in self._contents.parts:
            assert response.status != 200, f"the removed {where} was served"
        elif response.status == 200:
            assert response.body == self._contents.content(version), f"wrong bytes for {where}"
        else:
            assert self._contents.content(version).startswith(response.partial), f"wrong start of {where}"
            expect(version in self.destroyed, f"{where}: {response.status} {response.body[-200:]!r}")

    def _locks(self, client: dws.Client) -> None:
        for version in self._contents.locked:
            with suppress(Locked):
                client.revise([Step(Action.DELETE, *version)], bypass_governance=True)
                raise AssertionError(f"the locked {version} could be deleted")

    def _keys(self, _client: dws.Client) -> None:
        addresses = [host.s3.removeprefix("http://") for host in self._cluster.hosts]
        revoked = [key._replace(address=it) for key in self._contents.revoked for it in addresses]
        with ThreadPoolExecutor(_THREADS) as pool:
            assert 200 not in pool.map(lambda key: key("GET /vault").status, revoked), "a revoked key works"
        for address in addresses:
            response = self._contents.valid_key._replace(address=address)("GET /vault")
            expect(response.status == 200, f"a valid key is refused: {response.body!r}")
