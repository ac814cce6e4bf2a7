"""What `dws host ls` and the coordinator predict about space, compared with what the balancer then does."""

from itertools import count
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dws.cli.hosts import membership
from dws.cli.nodes import maintenance
from dws.errors import Refused, TimedOut
from dws.host.coordinator.plan import begin_removal, plan
from dws.host.coordinator.steps import DrainServer, Observation, Save
from dws.host.overview.health import repair_shortage, survival
from dws.protocol.capacity import Capacity, Space
from dws.protocol.messages import Drain, Forget, Rebalance, Status
from tests.balancer.desk import HASTY, page
from tests.balancer.sized_desk import SizedDesk
from tests.host.overview.test_overview import cluster
from tests.support.seeds import seeds

DISK, PAGE = 1_000_000, 20_000


def filled(hosts, pages, copies=2):
    desk = SizedDesk({f"{it}0": DISK for it in hosts}, config=replace(HASTY, copies=copies))
    assert not any(desk.upload(f"/old/{number}", PAGE) for number in range(pages))
    desk.wait(0.3)
    return desk


def snapshot(desk, disks=1):
    """Return healthy hosts around the balancer's real status."""
    seen = cluster("".join(dict.fromkeys(name[0] for name in desk.sizes)), disks)
    others = {field: getattr(seen.status, field) for field in ("balancers", "etcd", "front_ends")}
    roster = replace(seen.roster, copies=desk.config.copies)
    return replace(seen, roster=roster, status=replace(desk.get(Status()), **others))


def observation(desk):
    seen = snapshot(desk)
    return Observation(seen.roster, seen.status, seen.reports)


@pytest.mark.parametrize("seed", range(20))
def test_free_space_equals_what_a_greedy_placement_stores(seed):
    rng = Random(seed)
    free, copies = [rng.randint(0, 40) for _ in range(rng.randint(0, 6))], rng.randint(1, 4)
    predicted, placed = Capacity([Space(it, 0) for it in free], copies).free_bytes, 0
    while len(free := sorted(filter(None, free), reverse=True)) >= copies:
        free[:copies] = (it - 1 for it in free[:copies])
        placed += 1
    assert predicted == placed


@pytest.mark.parametrize("seed", seeds(8, release=100))
def test_uploads_continue_after_a_failure_on_the_fullest_cluster_that_promises_it(seed):
    rng = Random(seed)
    hosts, disks = rng.choice(["abc", "abc", "abcd"]), rng.choice([1, 1, 2])
    sizes = {f"{it}{disk}": rng.randint(DISK // 2, DISK) // disks for it in hosts for disk in range(disks)}
    rewrites = rng.choice([0, 0, 0.1, 0.8])

    def filling():
        desk, draws = SizedDesk(sizes, seed=seed), Random(seed)
        desk.keep_history()
        for number in count():
            yield desk
            name = "/app/log" if draws.random() < rewrites else f"/app/{number}"
            desk.upload(name, draws.randint(PAGE // 2, PAGE))

    ahead = filling()
    assert survival(snapshot(next(ahead), disks)).survives_any_host
    pairs = zip(filling(), ahead, strict=True)
    desk = next(now for now, later in pairs if not survival(snapshot(later, disks)).survives_any_host)
    lost = rng.choice(hosts)
    for disk in range(disks):
        desk.die(desk.figures[f"{lost}{disk}"])
    desk.work(5)
    assert not desk.upload("/app/log", 2)
    assert not desk.upload("/new/file", PAGE // 2)
    assert ("repair-held" in desk.findings()) == bool(desk.get(Status()).repair.missing)


@pytest.mark.parametrize(("pages", "is_held"), [(40, False), (54, True)])
def test_held_repair_is_predicted_and_reported_and_ends_with_more_space(pages, is_held):
    desk = filled("abc", pages)
    assert survival(snapshot(desk)).survives_any_host and bool(repair_shortage(snapshot(desk))) == is_held
    desk.die(desk.figures["c0"])
    desk.work(3)
    assert ("repair-held" in desk.findings()) == is_held
    assert not desk.upload("/new", 4 * PAGE)
    desk.add("d0", DISK)
    desk.work(3)
    assert not {"repair-held", "too-few-copies"} & set(desk.findings())


def test_one_lost_copy_is_replaced_even_within_the_headroom():
    desk = filled("ab", 45)
    assert not desk.upload("/small", 1000)
    desk.store_on(desk.figures["a0"], drop=(("/small", desk.version("/small")),))
    desk.work(3)
    assert desk.holders("/small") == ["a0", "b0"]


def test_page_that_does_not_fit_does_not_hold_back_smaller_ones():
    desk = filled("ab", 0)
    for number, size_bytes in enumerate([PAGE, DISK // 2, PAGE]):
        assert not desk.upload(f"/{number}", size_bytes)
        desk.wait(0.3)
    desk.add("c0", DISK // 2)
    desk.die(desk.figures["b0"])
    desk.work(3)
    assert desk.get(Status()).repair.missing == 1 and "repair-held" in desk.findings()


def test_last_copies_leave_a_draining_server_even_into_the_headroom():
    desk = filled("ab", 46, copies=1)
    desk.commit(Drain("b0"))
    desk.work(3)
    assert not desk.status_of("b0").to_move


def test_rebalancing_leaves_the_headroom_of_a_small_server():
    desk = filled("ab", 40)
    desk.add("c0", DISK // 3)
    desk.get(Rebalance())
    desk.work(5)
    space = Space.of(desk.status_of("c0"))
    assert space.stored_bytes and space.free_bytes >= space.headroom_bytes


@pytest.mark.parametrize(("size_bytes", "fits"), [(DISK // 2, True), (DISK // 3, False)])
def test_second_host_raises_the_copies_only_if_they_fit(size_bytes, fits):
    desk = filled("a", 20, copies=1)
    desk.add("b0", size_bytes)
    assert any(isinstance(it, Save) and it.roster.copies == 2 for it in plan(observation(desk))) == fits
    assert ("too little space" in survival(snapshot(desk)).sentence) != fits


def test_live_host_is_removed_only_if_its_pages_fit_on_the_others():
    def begin(desk):
        seen = observation(desk)
        begin_removal(seen, seen.roster.named("d"), force=False)

    begin(roomy := filled("abcd", 58))
    roomy.commit(Drain("d0"))
    roomy.work(3)
    assert not roomy.status_of("d0").to_move
    with pytest.raises(Refused, match="lack the space"):
        begin(crowded := filled("abcd", 68))
    crowded.die(crowded.figures["d0"])
    begin(crowded)


@pytest.mark.parametrize("state", ["current", "kept", "uploading"])
def test_page_with_more_copies_than_servers_remain_stops_a_removal_and_a_drain_unless_accepted(state):
    desk = filled("abc", 1)
    desk.keep_history()
    if state == "uploading":
        desk.reserve(1_000, page("/files/a", b"a"), copies=3)
    else:
        assert not desk.upload("/files/a", PAGE, copies=3)
    if state == "kept":
        assert not desk.upload("/files/a", PAGE)
    seen, reason = observation(desk), "such as /files/a) were stored with up to 3 copies, but only 2"
    with pytest.raises(Refused, match="--fewer-copies") as refusal:
        begin_removal(seen, seen.roster.named("c"), force=True)
    assert reason in str(refusal.value) and reason in desk.commit(Drain("c0")).text
    assert not desk.status_of("c0").draining

    roster = begin_removal(seen, seen.roster.named("c"), force=False, fewer_copies=True)
    [step] = (it for it in plan(replace(seen, roster=roster)) if isinstance(it, DrainServer))
    assert desk.commit(Drain("c0", fewer_copies=step.fewer_copies)).draining
    desk.work(3)
    assert not desk.status_of("c0").to_move


def test_page_needs_no_more_copies_than_the_cluster_has_servers():
    desk = filled("abc", 0)
    assert not desk.upload("/a", PAGE, copies=3)
    desk.commit(Drain("c0", fewer_copies=True))
    desk.die(desk.figures["c0"])
    desk.commit(Forget("c0"))
    desk.work(3)
    assert (desk.get(Status()).repair.missing, sorted(desk.holders("/a"))) == (0, ["a0", "b0"])
    desk.add("d0", DISK)
    desk.work(3)
    assert sorted(desk.holders("/a")) == ["a0", "b0", "d0"]
    desk.die(desk.figures["d0"])
    assert desk.get(Status()).repair.missing == 1


def test_page_keeps_its_own_copies_through_a_drain_if_enough_servers_remain():
    desk = filled("abc", 0)
    assert not desk.upload("/a", PAGE, copies=3)
    desk.add("d0", DISK)
    assert desk.commit(Drain("c0")).to_move == 1
    desk.work(3)
    assert not desk.status_of("c0").to_move and {"a0", "b0", "d0"} <= set(desk.holders("/a"))


@pytest.mark.parametrize(("copies", "pages", "size_bytes"), [(0, 60, 0), (3, 20, DISK // 3)])
def test_drain_is_refused_if_the_copies_do_not_fit_on_the_other_servers(copies, pages, size_bytes):
    desk = filled("abc", 0)
    assert not any(desk.upload(f"/{number}", PAGE, copies=copies) for number in range(pages))
    desk.add("d0", size_bytes)
    assert "lack the space" in desk.commit(Drain("c0")).text and not desk.status_of("c0").draining
    desk.add("e0", DISK)
    desk.commit(Drain("c0"))
    desk.work(3)
    assert desk.status_of("c0").draining and not desk.status_of("c0").to_move


def test_page_that_is_stored_after_a_removal_has_begun_keeps_its_copies():
    desk = filled("abc", 1)
    seen = observation(desk)
    roster = begin_removal(seen, seen.roster.named("c"), force=False)
    assert not desk.upload("/late", PAGE, copies=3)
    assert "such as /late" in desk.commit(Drain("c0")).text
    with pytest.raises(Refused, match="such as /late"):
        begin_removal(replace(observation(desk), roster=roster), roster.named("c"), force=False)
    desk.commit(Drain("c0", fewer_copies=True))
    assert "3 copies need 3 live servers" in desk.upload("/later", PAGE, copies=3)


def test_commands_stop_waiting_for_a_page_that_fits_on_no_server(monkeypatch):
    desk = filled("ab", 0)
    assert not desk.upload("/large", DISK // 2)
    for name in ("c0", "d0"):
        desk.add(name, DISK // 3)
    target = desk.commit(Drain("b0"))
    desk.work(3)
    clock = SimpleNamespace(monotonic=count(step=10).__next__, sleep=lambda pause_s: None)
    for module in (maintenance, membership):
        monkeypatch.setattr(module, "time", clock)
    replies = iter([desk.get(Status())] * 100)
    with pytest.raises(Refused, match="no server can accept a copy of /large"):
        maintenance._Drain(SimpleNamespace(json=True), target, None).wait(replies.__next__)

    reasons = iter(["waiting for space for /a", "waiting for space for /b"] * 50)
    monkeypatch.setattr(membership, "_progress", lambda store, host: next(reasons))
    with pytest.raises(TimedOut, match="still waiting for space"):
        membership._wait(SimpleNamespace(known=None), observation(desk).roster.named("b"))
