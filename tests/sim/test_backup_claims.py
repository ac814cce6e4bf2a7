"""Simulated backups read their snapshots slowly, while clients write and faults occur.

No version that a backup still needs may be deleted while its renewals arrive in time. A run converges only
once all garbage is gone, which includes the garbage of a backup that was killed.
"""

from itertools import product
from math import inf

import pytest
from msgspec.structs import replace

from dws.balancer.replication.garbage import LIFETIME_MIN_S, VersionClaims
from dws.catalog.entries import name_in
from dws.client.download import ReadPages
from dws.client.operation import SimpleRequest
from dws.client.page_stream import StreamPage
from dws.errors import NotFound
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import ClaimVersions, Drop, Located
from dws.sim import fuzz
from dws.sim.environment.observer import BrokenInvariant
from dws.sim.environment.options import CATALOG_ROT, FULL, LOSE_DISK, OLD_CATALOG, ROT, Options, drawn
from dws.sim.environment.shared_store import HOST
from dws.sim.oracle import Oracle
from dws.sim.processes.client_node import ClientNode

GARBAGE_S = LIFETIME_MIN_S
RENEW_S, READ_PAUSE_S, TIMEOUT_S = 1.0, 3.0, 5.0
BEGIN_S, WORK_S = 4.0, 25.0
#: A claim yields to a full disk, and claimed garbage is not repaired.
EXCUSED_FAULTS = {FULL, ROT, LOSE_DISK, OLD_CATALOG, CATALOG_ROT}


class Backup(ClientNode):
    """Claims all versions, notes those of the leader, and reads one every few seconds."""

    def begin(self):
        super().begin()
        self.request = ClaimVersions(self.name.encode().ljust(16))
        self.unread, self.removed_reads, self.protected_until = {}, 0, inf
        self.renew()

    def needs(self, name, version):
        return self.up and self.now < self.protected_until and (name, version) in self.unread

    def renew(self):
        sent_at, request = self.now, self.request

        def answered(call):
            if call.error is None and self.now < self.protected_until:
                self.protected_until = sent_at + GARBAGE_S
            if call.error is None and not request.is_renewal:
                self.request = replace(request, is_renewal=True)
                self.take_snapshot()
            if request.newest_version != 0:
                self.host.after(RENEW_S, self.renew)

        self.run(SimpleRequest(self.directory, sent_at + TIMEOUT_S, request), answered)

    def take_snapshot(self):
        if not self.world.balancer.leads:
            self.host.after(RENEW_S, self.take_snapshot)
            return
        pages = self.world.balancer.balancer.catalog.pages
        records = [entry.record(name_in(key)) for key, entry in pages.items()]
        self.unread = {(it.name, it.version): it for it in records if it.size}
        self.request = replace(self.request, newest_version=max((it.version for it in records), default=0))
        self.read_next()

    def read_next(self):
        if not self.unread:
            self.request = replace(self.request, newest_version=0)
            return
        record = self.unread[min(self.unread)]
        self.request = replace(self.request, read_before=record.name)
        if record.size <= CHUNK_BYTES and len(self.unread) % 2:
            reading = ReadPages(self.directory, self.now + TIMEOUT_S, [record.name], [record])
        else:
            reading = StreamPage(self.directory, self.now, TIMEOUT_S, record.name, record=record)
        self.run(reading, self.check_read)

    def check_read(self, reading):
        name, _ = key = min(self.unread)
        if isinstance(reading.error, NotFound) and self.needs(*key):
            raise BrokenInvariant("claimed-lookup", f"the claimed {key} is reported as gone")
        if reading.error is None:
            data = b"".join(reading.ready) if isinstance(reading, StreamPage) else reading.result[0][name]
            assert data == self.world.contents[key]
            self.removed_reads += not self.world.is_stored(*key)
            del self.unread[key]
        self.host.after(READ_PAUSE_S, self.read_next)


class BackupOracle(Oracle):
    """Runs two overlapping backups, and kills those that outlast the workload."""

    def attach(self, world):
        super().attach(world)
        world.config = replace(world.config, garbage_s=GARBAGE_S)
        self.backups = [Backup(world, f"backup-{number}") for number in (1, 2)]
        for number, backup in enumerate(self.backups, 1):
            world.at(number * BEGIN_S, backup.start)
            world.at(WORK_S, lambda it: it.up and it.crash(), backup)

    def told(self, node, message):
        # A removed version has no digest. Only backups ask for one, and they check the content.
        if not (isinstance(message, Located) and any(it and it[2] == bytes(32) for it in message.pages)):
            super().told(node, message)

    def ordered(self, balancer, server, job):
        super().ordered(balancer, server, job)
        if not isinstance(job, Drop) or job.start_nonce != server.disk.identity.start_nonce:
            return
        number = balancer.balancer.members.by_id[server.disk.identity.server].number
        surplus = balancer.balancer.catalog.inventories[number].disowned
        for key in {(it.name, it.version) for it in job.records} - surplus:
            if any(backup.needs(*key) for backup in self.backups):
                raise BrokenInvariant("claimed", f"{balancer.name} deletes {key} from {server.name}")


def run(seed, options, prepare=None):
    """Return the result of a run, and how many removed versions its backups have read."""
    options = replace(options, seconds=WORK_S, think_s=0.5)
    result = fuzz.run(seed, options, oracle := BackupOracle(), prepare=prepare)
    return result, sum(backup.removed_reads for backup in oracle.backups if backup.host.life)


def with_random_faults(seed):
    feature = ("spans", "history", "rebalance")[seed % 3]
    options = drawn(seed, balancers=(1, 3)[seed % 2], fault_s=2.0, fsync_s=0.02, **{feature: True})
    faults = tuple(it for it in options.faults if it not in EXCUSED_FAULTS)
    return replace(options, faults=faults, rebuild=False, holders=0, callers=0)


def fail_over(world):
    """Kill the leader when the claimed garbage is overdue, and delay the next renewals."""
    at_s = BEGIN_S + GARBAGE_S + 3
    world.at(at_s, lambda: world.kill(world.balancer, 0.5))
    for backup in world.observer.backups:
        world.at(at_s, backup.host.pause)
        world.at(at_s + 3, backup.host.resume)


@pytest.mark.slow
def test_claimed_versions_survive_random_faults(is_release_run):
    runs = [run(seed, with_random_faults(seed)) for seed in range(60 if is_release_run else 3)]
    assert [(result.seed, result.text) for result, _ in runs if result.kind != fuzz.OK] == []
    assert sum(removed_reads for _, removed_reads in runs) >= len(runs)


@pytest.mark.parametrize("balancers", [1, 3])
def test_claimed_versions_survive_the_leader(balancers):
    result, removed_reads = run(1, Options(balancers=balancers), fail_over)
    assert result.kind == fuzz.OK and removed_reads, result.text


def test_isolated_leader_keeps_the_claimed_versions_on_its_own_host():
    def isolate(world):
        inside = [world.balancer.name, world.servers[0].name]
        outside = [it.name for it in world.nodes + world.observer.backups if it.name not in inside]
        for one, other in product(inside, [HOST, *outside]):
            world.network.cut(one, other)
            world.network.cut(other, one)

    result, removed_reads = run(1, Options(balancers=3), lambda it: it.at(2 * BEGIN_S + 1, isolate, it))
    assert result.kind == fuzz.OK and removed_reads, result.text


def test_check_fails_without_claims(monkeypatch):
    monkeypatch.setattr(VersionClaims, "asked", lambda *_: None)
    assert run(1, Options())[0].rule == "claimed"


def test_check_fails_if_a_new_leader_does_not_wait_for_renewals(monkeypatch):
    create = VersionClaims.__init__
    monkeypatch.setattr(VersionClaims, "__init__", lambda *arguments: create(*arguments[:-1], now=-inf))
    assert run(1, Options(balancers=3), fail_over)[0].rule == "claimed"


def test_check_fails_if_the_claim_of_a_killed_backup_never_expires(monkeypatch):
    def kill_backup(world):
        world.at(BEGIN_S + 1, world.observer.backups[0].crash)

    options = Options(calm_s=3 * GARBAGE_S)
    assert run(1, options, kill_backup)[0].kind == fuzz.OK
    monkeypatch.setattr(VersionClaims, "_expire", lambda *_: None)
    assert "obsolete pages" in run(1, options, kill_backup)[0].text
