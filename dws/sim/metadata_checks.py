"""Checks that the balancer's catalog and inventories match the durable state of the disks.

While the balancer runs on an outdated catalog backup, the only check is that no server registers with it.
Checks that need every past catalog state are skipped if the simulation does not keep those states.
"""

from collections import Counter
from typing import Final

from dws.balancer.balancer import Balancer
from dws.catalog.entries import is_kept, name_in
from dws.protocol.messages import Located
from dws.sim.cluster import changed_pages
from dws.sim.rules import require
from dws.sim.world import World
from dws.stores.interface import Decision

#: Each report from one server triggers a comparison of all servers. Above this many servers the comparison is
#: skipped, because it would cost more than the event itself.
_COMPARED_SERVERS: Final = 20
#: Above this many pages, a server's report does not trigger a check of every page's replicas.
_COMPARED_PAGES: Final = 100


class MetadataChecks:
    def __init__(self, world: World) -> None:
        self._world = world
        self._changes: dict[int, dict[str, int]] = {}
        """The pages that each commit changed, kept until the balancer learns that the commit is on disk.

        Maps the commit's position in the history to {page name: new version, or 0 if removed}.
        """
        self._last_seen: dict[int, tuple[tuple[int, int], int]] = {}
        """What the balancer knew about each web server at the last check, to detect that it goes backwards.

        Maps a server number to ((balancer's start count, id of the server's start), last disk change
        applied).
        """
        self._visible_versions: Counter[int] = Counter()
        """The page versions that a lookup may return."""
        self._visible_at = 0
        self._visible: dict[str, int] = {}

    @property
    def balancer(self) -> Balancer | None:
        """The leader's state machine, to be checked. None if no balancer leads or its catalog is wrong."""
        node = self._world.balancer
        if not node.leads or self._world.faults.is_catalog_old or not isinstance(node.machine, Balancer):
            return None
        return None if node.is_damaged else node.machine

    def decided(self, decision: Decision) -> None:
        """Remember which pages a durable commit put or removed, for checking the balancer's catalog later."""
        self._changes[len(self._world.truths)] = changed_pages(decision)

    def check_server_views(self) -> None:
        """Check that the balancer's list of each web server's pages matches the server's disk, and that the
        balancer applies each server's restarts and disk changes in order."""
        machine = self.balancer
        if machine is None or len(self._world.servers) > _COMPARED_SERVERS:
            return
        for server in self._world.servers:
            known = machine.members.by_id.get(server.disk.identity.server)
            if known is None:
                continue
            previous, applied = self._last_seen.get(known.number, ((0, 0), 0))
            now = (self._world.catalog.epoch, known.incarnation)
            text = f"the balancer forgot that {known.name} restarted: start id {previous[1]}, then {now[1]}"
            require(now[0] != previous[0] or now[1] >= previous[1], "incarnation", text)
            change = machine.sync.applied(known.number)
            text = f"the balancer applied disk change {change} of {known.name} out of order, after {applied}"
            require(now != previous or change >= applied or change < 0, "picture", text)
            if change == server.disk.number:
                sums = machine.catalog.inventories[known.number].sums
                text = f"the balancer's page list for {known.name} differs from the disk at change {change}"
                require(sums == server.disk.summary()[1], "picture", text)
            self._last_seen[known.number] = (now, change)
        if len(machine.catalog.pages) <= _COMPARED_PAGES:
            self._check_holders(machine)

    def check_located(self, located: Located) -> None:
        if not self._world.remembers:
            return
        self._catch_up()
        for page in located.pages:
            if page is not None and not self._is_kept(page[0]):
                text = f"a lookup returned version {page[0]}, which is not the current version of any page"
                require(self._visible_versions[page[0]], "located", text)

    def _is_kept(self, version: int) -> bool:
        world = self._world
        return world.options.history and any(version == kept for _, kept in world.kept_states[world.known])

    def check_committed_pages(self) -> None:
        """Check that the balancer's catalog includes every commit that it knows to be durable."""
        if self._world.remembers and self._world.known != self._visible_at:
            changed, machine = self._catch_up(), self.balancer
            if machine is not None:
                for name in changed:
                    self._check_entry(machine, name)

    def _catch_up(self) -> set[str]:
        """Update the checker's own map of page name → version with the commits that the balancer has learned
        are durable since the last call. Return the names of the changed pages."""
        world = self._world
        begin, self._visible_at = self._visible_at, world.known
        changes = [self._changes.pop(number, None) for number in range(begin + 1, world.known + 1)]
        if world.known < begin or None in changes:
            # The catalog was rebuilt or restored from a backup.
            self._visible = dict(world.truths[world.known])
            self._visible_versions = Counter(self._visible.values())
            return set(self._visible)
        changed = {name: version for each in changes if each for name, version in each.items()}
        for name, version in changed.items():
            self._visible_versions[self._visible.pop(name, 0)] -= 1
            if version:
                self._visible[name] = version
                self._visible_versions[version] += 1
        return set(changed)

    def _check_entry(self, machine: Balancer, name: str) -> None:
        """Check that the balancer's entry for a page matches the durable catalog."""
        entry, version = machine.catalog.pages.get(name), self._visible.get(name)
        text = f"{name} is not in the durable catalog, but the balancer still has an entry for it"
        require(entry is None or version is not None, "revived", text)
        text = f"{name} is at version {version}, but the balancer has version {entry and entry.version}"
        require(entry is None or entry.version == version, "located", text)
        text = f"{name} is in the durable catalog, but the balancer has no entry for it"
        require(entry is not None or version is None, "located", text)

    def check_outdated_catalog(self) -> None:
        """Check that no web server registers with a balancer that runs on an outdated catalog backup."""
        if not self._world.faults.is_catalog_old:
            return
        machine = self._world.balancer.machine
        if isinstance(machine, Balancer):
            registered = [server.name for server in machine.members.by_number.values() if server.incarnation]
            text = f"servers registered with a balancer with an outdated catalog: {', '.join(registered)}"
            require(not registered, "wrong-catalog", text)

    def check_catalog(self) -> None:
        """Check every entry of the balancer's catalog, including its replicas."""
        machine = self.balancer
        if machine is None or not self._world.remembers:
            return
        self._catch_up()
        for name in machine.catalog.pages.keys() | self._visible.keys():
            if not is_kept(name):
                self._check_entry(machine, name)
        self._check_holders(machine)

    def _check_holders(self, machine: Balancer) -> None:
        """Check that every server listed as holding a replica really has that replica on disk."""
        disks = {disk.identity.server: disk for disk in self._world.disks}
        members = machine.members.by_number
        for catalog_key, entry in machine.catalog.pages.items():
            name = name_in(catalog_key)
            is_distinct = len(set(entry.holders)) == len(entry.holders)
            require(is_distinct, "twice", f"the replica list of {name} repeats a server: {entry.holders}")
            for number in entry.holders:
                if not members[number].compared:
                    continue  # what the balancer knows from its saved locations or its time as a standby
                disk, key = disks[members[number].id], (name, entry.version)
                if key in disk.held:
                    continue
                # A disk never deletes a replica that counts, but it quarantines a corrupt one on its own. The
                # balancer cannot know about that until it has applied the change.
                is_quarantined = key in disk.aside and machine.sync.applied(number) != disk.number
                text = f"{members[number].name} is listed as a replica of {name} {entry.version} but lacks it"
                require(is_quarantined, "presence", text)
