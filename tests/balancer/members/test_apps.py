"""Processes of apps as a balancer knows them: what they say, silence and orders in; who gets requests out."""

from typing import Any

import pytest

from dws.balancer.members.apps import DEAD_LISTED_S, DEAD_S, NOTIFIED_S, SETTLED_S, SUSPECT_S, AppRegistry
from dws.protocol.limits import APPS_MAX
from dws.protocol.messages import (
    AppBeat,
    AppHello,
    Apps,
    AppStatus,
    AppWelcome,
    Drain,
    Error,
    Maintained,
    Resume,
)
from dws.tenancy.records import AppGroups, page_of

TABLE = 7 << 32
V1 = {"app": "shop:v1", "name": "old"}
V2 = {"app": "shop:v2", "name": "new"}


class Town:
    """A registry and the processes around it, which say hello and beat every half second.

    Processes are called by a letter and a number, `a1`: their peer, and their host.
    """

    def __init__(self, *, settled: bool = True, leads: bool = True) -> None:
        self.now = 100.0
        self.registry = AppRegistry(self.now, TABLE)
        self.registry.leads = leads
        self.hellos: dict[str, AppHello] = {}
        self.beats: dict[str, AppBeat] = {}
        self.answers: dict[str, AppWelcome | Error] = {}
        self._sequence = 0
        if settled:
            self.wait(SETTLED_S)

    def start(self, process: str, **fields: Any) -> AppWelcome | Error:
        whole: dict[str, Any] = {
            "peer": process.encode().ljust(16), "app": "shop:app", "name": "shop", "prefix": "/shop/",
            "endpoint": f"tcp://{process}:6000", "room": 8, "since": self.now,
        }  # fmt: skip
        self.hellos[process] = AppHello(**whole | fields)
        self.beats[process] = AppBeat(0, 0, 0, 0, 0.0, [], 0.0)
        self._say(process)
        return self.answers[process]

    def stop(self, process: str) -> None:
        del self.hellos[process], self.beats[process]

    def wait(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now = min(until, self.now + 0.5)
            for process in self.hellos:
                self._say(process)
            self.registry.poll(self.now)

    def _say(self, process: str) -> None:
        hello = self.hellos[process]
        copy = AppHello(*(getattr(hello, field) for field in hello.__struct_fields__))
        answer = self.answers[process] = self.registry.hello(copy, self.now)
        if self.registry.leads and isinstance(answer, AppWelcome):
            hello.draining = answer.draining
        self._sequence += 1
        self.registry.beat(hello.peer, 1, self._sequence, self.beats[process], self.now)

    def getting(self) -> str:
        """Who gets requests; in brackets, who may have some left."""
        told = self.registry.routing_table(Apps(), self.now).apps
        assert told is not None
        names = [(each.endpoint[6:].split(":")[0], each.draining) for each in told]
        return " ".join(f"({name})" if draining else name for name, draining in sorted(names))

    def states(self) -> str:
        return " ".join(each.state for each in self.registry.status(self.now))

    def status(self, process: str) -> AppStatus:
        return next(each for each in self.registry.status(self.now) if process in each.endpoint)

    def drain(self, name: str) -> Maintained | Error:
        return self.registry.maintain(Drain(name), self.now)

    def resume(self, name: str) -> Maintained | Error:
        return self.registry.maintain(Resume(name), self.now)


@pytest.fixture
def town() -> Town:
    return Town()


def test_process_is_routable_immediately_after_its_hello(town: Town) -> None:
    assert town.getting() == ""
    assert town.start("a1") == AppWelcome(False, "")
    town.start("a2")
    assert town.getting() == "a1 a2"


@pytest.mark.parametrize(
    ("silence_s", "state", "getting"),
    [
        (SUSPECT_S - 0.5, "alive", "a1"),
        (SUSPECT_S, "suspect", "a1"),
        (DEAD_S, "dead", ""),
        (DEAD_LISTED_S, "", ""),
    ],
)
def test_silent_process_becomes_suspect_then_dead_then_unlisted(
    town: Town, silence_s: float, state: str, getting: str
) -> None:
    town.start("a1")
    town.stop("a1")
    town.wait(silence_s)
    assert (town.states(), town.getting()) == (state, getting)


def test_hello_or_heartbeat_revives_a_dead_process(town: Town) -> None:
    town.start("a1")
    hello = town.hellos.pop("a1")
    town.wait(DEAD_S)
    assert town.states() == "dead"
    town.registry.beat(hello.peer, 1, 1_000, town.beats["a1"], town.now)
    assert (town.states(), town.getting()) == ("alive", "a1")
    town.wait(DEAD_S)
    town.registry.hello(hello, town.now)
    assert (town.states(), town.getting()) == ("alive", "a1")


def test_routing_table_is_resent_only_after_it_changes(town: Town) -> None:
    town.start("a1")
    table = town.registry.routing_table(Apps(), town.now).table
    assert table > TABLE
    town.wait(10.0)
    assert town.registry.routing_table(Apps(table), town.now).apps is None
    town.start("a2")
    assert town.registry.routing_table(Apps(table), town.now).apps


def test_new_balancer_reports_unsettled_routes_and_defers_drains() -> None:
    town = Town(settled=False)
    town.start("a1")
    assert not town.registry.routing_table(Apps(), town.now).settled
    refusal = town.drain("shop")
    assert isinstance(refusal, Error) and (refusal.code, refusal.retry_s) == ("try-again", SETTLED_S)
    town.wait(SETTLED_S)
    assert town.registry.routing_table(Apps(), town.now).settled
    assert isinstance(town.drain("shop"), Maintained)


# -- two apps at one prefix ------------------------------------------------------------------------


def test_older_app_keeps_the_prefix_and_newer_app_gets_the_reason(town: Town) -> None:
    town.start("b1", since=20.0, **V2)
    assert town.getting() == "b1"
    # This balancer hears of the older one later.
    town.start("a1", since=10.0, **V1)
    town.wait(1.0)
    assert town.getting() == "a1 (b1)", "b1 may have requests to end"
    told = town.answers["b1"]
    assert isinstance(told, AppWelcome) and (
        "/shop/ is already served by shop:v1 (old): drain that app" in told.text
    )
    assert town.status("b1").text == told.text


@pytest.mark.parametrize("end", ["drain", "death"])
def test_waiting_app_takes_the_prefix_when_its_owner_drains_or_dies(town: Town, end: str) -> None:
    town.start("a1", **V1)
    town.start("b1", since=200.0, **V2)
    if end == "drain":
        town.drain("old")
        assert town.getting() == "(a1) b1"
    else:
        town.stop("a1")
        town.wait(DEAD_S)
        assert town.getting() == "b1"
    town.wait(1.0)
    assert town.answers["b1"] == AppWelcome(False, "")


def test_resumed_app_regains_its_prefix(town: Town) -> None:
    town.start("a1", **V1)
    town.start("b1", since=200.0, **V2)
    town.drain("old")
    town.wait(1.0)
    town.resume("old")
    town.wait(1.0)
    assert town.getting() == "a1 (b1)"


def test_instances_of_one_app_and_apps_at_other_prefixes_do_not_conflict(town: Town) -> None:
    town.start("a1", name="shop-a")
    town.start("b1", name="shop-b")
    town.start("c1", app="blog:app", prefix="/")
    assert town.getting() == "a1 b1 c1"


# -- drains -----------------------------------------------------------------------------------------


def test_drain_and_resume_apply_to_all_processes_with_the_name(town: Town) -> None:
    for process in ("a1", "a2"):
        town.start(process)
        town.beats[process] = AppBeat(3, 9, 0, 0, 0.0, [], 0.0)
    town.start("b1", name="shop-b")
    town.wait(1.0)
    assert town.drain("shop") == Maintained(0, "shop", "draining", True, 6, 0)
    assert town.getting() == "(a1) (a2) b1"
    town.wait(1.0)
    assert town.answers["a1"] == AppWelcome(True, "")
    assert town.resume("shop") == Maintained(0, "shop", "alive", False, 0, 0)
    town.wait(1.0)
    assert town.getting() == "a1 a2 b1" and town.answers["a1"] == AppWelcome(False, "")


def test_process_is_drained_when_idle_after_the_notification_delay(town: Town) -> None:
    """One that has nothing to do at the moment of the drain may get a request a moment later."""
    town.start("a1")
    town.drain("shop")
    town.wait(NOTIFIED_S - 0.5)
    assert town.states() == "draining"
    town.beats["a1"] = AppBeat(1, 0, 0, 0, 0.0, [], 0.0)
    town.wait(NOTIFIED_S)
    assert town.states() == "draining"
    town.beats["a1"] = AppBeat(0, 1, 0, 0, 0.0, [], 0.0)
    town.wait(0.5)
    assert town.states() == "drained"


def test_drain_persists_across_a_process_restart(town: Town) -> None:
    town.start("a1")
    town.drain("shop")
    town.stop("a1")
    town.wait(2 * DEAD_S)
    assert town.start("a2") == AppWelcome(True, "")


def test_graceful_shutdown_clears_the_drain_for_new_processes(town: Town) -> None:
    town.start("a1")
    town.drain("shop")
    town.hellos["a1"].ending = True
    town.wait(0.5)
    assert town.getting() == "(a1)"
    assert town.start("a2") == AppWelcome(False, "")
    assert town.getting() == "(a1) a2"
    town.stop("a1")
    town.wait(DEAD_S)
    assert town.states() == "alive", "one that has ended is not shown as dead"


def test_draining_an_unknown_app_returns_an_error(town: Town) -> None:
    assert not town.registry.knows("shop")
    assert isinstance(town.drain("shop"), Error)
    town.start("a1")
    assert town.registry.knows("shop")


@pytest.mark.parametrize("leads", [True, False])
def test_a_balancer_that_starts_or_stands_by_learns_of_drains(leads: bool) -> None:
    town = Town(settled=False, leads=leads)
    town.start("a1", draining=True)
    # Started again since: the other one says what holds.
    town.start("a2")
    town.wait(SETTLED_S + 1.0)
    assert town.getting() == "(a1) (a2)"


def test_standby_learns_that_a_drain_has_ended() -> None:
    town = Town(leads=False)
    town.start("a1", draining=True)
    assert town.getting() == "(a1)"
    town.hellos["a1"].draining = False
    town.wait(1.0)
    town.registry.leads = True
    town.wait(1.0)
    assert town.getting() == "a1"


# -- what is wrong ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"prefix": "/shop"}, "must end with '/'"),
        ({"prefix": "shop/"}, "must start with '/'"),
        ({"prefix": "/a/../b/"}, "has a '..' segment"),
        ({"prefix": "/_dws/"}, "is reserved"),
        ({"endpoint": "tcp://*:5"}, "is not an endpoint"),
        ({"endpoint": "ipc:///tmp/x"}, "is not an endpoint"),
    ],
)
def test_hello_with_an_invalid_prefix_or_endpoint_is_refused(
    town: Town, fields: dict[str, Any], says: str
) -> None:
    refusal = town.start("a1", **fields)
    assert isinstance(refusal, Error) and refusal.code == "bad-request" and says in refusal.text
    assert town.getting() == town.states() == ""


def test_number_of_registered_app_processes_is_bounded() -> None:
    registry = AppRegistry(0.0, TABLE)
    for number in range(APPS_MAX + 1):
        peer = number.to_bytes(16, "big")
        hello = AppHello(peer, "shop:app", "shop", "/shop/", "tcp://a:6000", 8, 1.0)
        answer = registry.hello(hello, 1.0)
    assert isinstance(answer, AppWelcome) and f"{APPS_MAX:,}" in answer.text
    assert len(registry.status(1.0)) == APPS_MAX


def test_heartbeat_of_an_unknown_process_is_ignored(town: Town) -> None:
    town.registry.beat(b"x" * 16, 1, 1, AppBeat(9, 9, 9, 9, 9.0, [], 9.0), town.now)
    assert town.states() == ""


def test_status_reports_the_statistics_of_the_last_heartbeat(town: Town) -> None:
    town.start("a1")
    town.beats["a1"] = AppBeat(2, 30, 4, 5000, 6.0, [30], 0.5)
    town.wait(0.5)
    town.stop("a1")
    town.wait(1.5)
    assert town.status("a1") == AppStatus(
        "shop", "shop:app", "/shop/", "tcp://a1:6000", "alive", False, 8, 2, 30, 4, 5000, 6.0, [30], 0.5, 1.5
    )


EAST, WEST = ({"group": name, "hash_by": "cookie:user"} for name in ("east", "west"))


def store_groups(town, *groups):
    record = AppGroups("/shop/", "cookie:user", groups)
    town.registry.app_groups = {page_of(record): record}


@pytest.mark.parametrize(
    ("second", "text", "is_refused"),
    [
        (EAST | {"app": "other:app"}, "", False),
        (WEST, "", False),
        (EAST, "is already served by other:app", False),
        (WEST | {"group": "north"}, "dws app-group add /shop/ north", False),
        (WEST | {"hash_by": "query:user"}, "is dispatched by cookie:user", True),
        ({"since": 0.0}, "is dispatched by cookie:user", True),
    ],
)
def test_process_gets_requests_only_if_it_fits_the_stored_groups(town, second, text, is_refused):
    store_groups(town, "east", "west")
    town.start("a1", app="other:app", **EAST)
    assert town.start("b1", **second).is_refused == is_refused
    assert town.getting() == ("a1 (b1)" if text else "a1 b1")
    assert text in town.status("b1").text


def test_change_of_the_stored_groups_reaches_gateways_and_processes(town):
    store_groups(town, "west")
    town.start("a1", **EAST)
    before = town.registry.routing_table(Apps(), town.now)
    store_groups(town, "east", "west")
    [ref] = town.registry.routing_table(Apps(before.table), town.now).apps
    assert (ref.group, ref.draining, before.apps[0].draining) == ("east", False, True)
    town.wait(0.5)
    assert town.answers["a1"].groups == ("east", "west")
    assert {it.name: it.processes for it in town.registry.group_status(town.now)} == {"east": 1, "west": 0}
