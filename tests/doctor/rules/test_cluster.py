"""What `dws doctor` finds: a table of what was seen → findings."""

from typing import Any

import pytest
from msgspec.structs import replace

from dws.doctor.rules.cluster import Observations, ServerProbe, examine
from dws.protocol.messages import (
    BalancerStatus,
    ClusterStatus,
    RebalanceStatus,
    RefusedServer,
    RepairStatus,
    SeparationStatus,
    ServerStatus,
    SilentPair,
)
from tests.support.app_processes import app

FREE = 1 << 30
TAKEN = "/shop/ is served by shop:app (shop-1): drain that one, or choose another prefix"


def server(number: int, state: str = "alive", **fields: Any) -> ServerStatus:
    whole = ServerStatus(
        number, f"web-{number}", state, f"tcp://127.0.0.1:{6000 + number}", 7, 10, 2048, FREE, 5, 6, 7, 8, 9,
        0.0004, 0.001, 0.0014, 2.5, 0.25, 100, 0.1, "",
    )  # fmt: skip
    return replace(whole, **fields)


def status(*servers: ServerStatus, **fields: Any) -> ClusterStatus:
    whole = ClusterStatus(
        bytes(16), 3, 12, "least-load", 2, 10, 4096, [0, 0, 10, 0], 0, 0, 5.0, 99,
        list(servers or (server(1), server(2), server(3))), {},
    )  # fmt: skip
    return replace(whole, **fields)


def balancers(*others: str, **fields: Any) -> list[BalancerStatus]:
    """b-1 leads; others: the states of b-2 and so on. fields: of them."""
    names = [f"b-{number}" for number in range(1, len(others) + 2)]
    whole = [BalancerStatus(name, f"tcp://{name}:5600", "following") for name in names]
    whole[0].state = "leading"
    others_are = zip(whole[1:], others, strict=True)
    return [whole[0], *(replace(each, state=state, **fields) for each, state in others_are)]


def found(
    told: ClusterStatus, before: ClusterStatus | None = None, **answers: ServerProbe
) -> list[tuple[str, ...]]:
    """(level, code, where) of each finding; answers: of servers, as s1, s2, …"""
    by_number = {int(name[1:]): answer for name, answer in answers.items()}
    findings = examine(Observations(before or told, told, by_number))
    assert all(each.text and each.next for each in findings)
    return [(each.level, each.code, each.where) for each in findings]


CASES: dict[str, tuple[ClusterStatus, list[tuple[str, ...]]]] = {
    "healthy": (status(), []),
    "copies being spread": (status(separation=SeparationStatus(3)), []),
    "copies too near": (
        status(separation=SeparationStatus(3, text="no room")),
        [("notice", "too-near", "cluster")],
    ),
    "all have a place": (status(server(1, place="north/a"), server(2, place="south/b")), []),
    "one has no place": (
        status(server(1, place="north/a"), server(2, place="b")), [("notice", "no-place", "cluster")],
    ),
    "nobody": (status(servers=[]), [("problem", "no-servers", "cluster")]),
    "dead": (
        status(server(1), server(2), server(3, "dead")),
        [("problem", "dead", "web-3")],
    ),
    "an earlier life of a name": (
        status(server(1), server(2), server(3, "dead", name="web-1")),
        [("problem", "dead-namesake", "web-1")],
    ),
    "away in a pause": (
        status(server(1), server(2), server(3, "dead", paused_s=60.0)), [("notice", "paused", "web-3")],
    ),
    "suspect": (
        status(server(1), server(2), server(3, "suspect", note="2 probes in a row were not answered")),
        [("problem", "suspect", "web-3")],
    ),
    "joining": (status(server(1), server(2), server(3, "joining")), [("problem", "not-synced", "web-3")]),
    "contested": (
        status(server(1), server(2), server(3, "contested")),
        [("problem", "duplicate-id", "web-3")],
    ),
    "on an older copy of its directory, alone": (
        status(server(1), server(2), server(3, "contested", last_beat_age_s=25.0)),
        [("problem", "older-directory", "web-3")],
    ),
    "not back since the balancer's start": (
        status(server(1), server(2), server(3, "dead", incarnation=0)), [("problem", "dead", "web-3")],
    ),
    "heard of, and not reached": (
        status(server(1), server(2), server(3, "joining", unanswered=27, note="27 probes")),
        [("problem", "not-reached", "web-3")],
    ),
    "being drained": (
        status(server(1), server(2), server(3, "draining", draining=True, to_move=4)),
        [("notice", "draining", "web-3")],
    ),
    "drained": (
        status(server(1), server(2), server(3, "draining", draining=True)), [("notice", "drained", "web-3")],
    ),
    "drained, and stopped as told": (
        status(server(1), server(2), server(3, "dead", draining=True)), [("notice", "drained", "web-3")],
    ),
    "drained, and dead too soon": (
        status(server(1), server(2), server(3, "dead", draining=True, to_move=4)),
        [("problem", "dead", "web-3"), ("notice", "draining", "web-3")],
    ),
    "drained, and not compared yet": (
        status(server(1), server(2), server(3, "joining", draining=True)),
        [("problem", "not-synced", "web-3"), ("notice", "draining", "web-3")],
    ),
    "drained, and not back since the balancer's start": (
        status(server(1), server(2), server(3, "dead", draining=True, incarnation=0)),
        [("problem", "dead", "web-3"), ("notice", "draining", "web-3")],
    ),
    "one left": (
        status(server(1), server(2, "dead")),
        [("problem", "dead", "web-2"), ("problem", "too-few-servers", "cluster")],
    ),
    "a full disk": (
        status(server(1), server(2), server(3, bytes_free=90, bytes_stored=FREE)),
        [("problem", "disk-full", "web-3")],
    ),
    "less room than for a small site, of little": (
        status(server(1, bytes_free=5_000, bytes_stored=1 << 20), server(2), server(3)),
        [("problem", "disk-full", "web-1")],
    ),
    "room for a batch, which is little of a large disk": (
        status(server(1, bytes_free=65 << 20, bytes_stored=1 << 40), server(2), server(3)),
        [("notice", "disk-low", "web-1")],
    ),
    "no room": (
        status(server(1), server(2, bytes_free=0), server(3, bytes_free=0)),
        [
            ("problem", "disk-full", "web-2"),
            ("problem", "disk-full", "web-3"),
            ("problem", "no-room", "cluster"),
        ],
    ),
    "damage": (status(server(1, damaged=3), server(2)), [("problem", "damaged", "web-1")]),
    "kept records": (status(server(1, note="keeps 3 records"), server(2)), [("notice", "note", "web-1")]),
    "pages that nobody has": (
        status(page_copies=[2, 0, 8, 0]), [("problem", "no-copy", "cluster")],
    ),
    "too few copies": (
        status(page_copies=[0, 2, 8, 0], repair=RepairStatus(missing=2)),
        [("problem", "too-few-copies", "cluster")],
    ),
    "files that cannot be read": (
        status(server(1, unreadable=2), server(2)), [("problem", "unreadable", "web-1")],
    ),
    "damage that has not recurred": (
        status(server(1, damaged=2, damaged_age_s=4_000.0), server(2)),
        [("notice", "damaged-earlier", "web-1")],
    ),
    "one copy, and no more was wanted": (status(page_copies=[0, 2, 8, 0]), []),
    "one copy by default": (
        status(server(1), copies=1, page_copies=[0, 10, 0, 0]), [("notice", "single-copy", "cluster")],
    ),
    "two copies, and more were wanted": (
        status(repair=RepairStatus(missing=2)), [("problem", "too-few-copies", "cluster")],
    ),
    "two copies, one of them on a server that is drained": (
        status(
            server(1), server(2), server(3, "draining", draining=True, to_move=2),
            repair=RepairStatus(missing=2),
        ),
        [("notice", "draining", "web-3")],
    ),
    "two copies of three": (
        status(copies=3, page_copies=[0, 0, 8, 2], repair=RepairStatus(missing=8)),
        [("problem", "too-few-copies", "cluster")],
    ),
    "refused once": (
        status(counters={"hello refused: behind": 2}), [("notice", "hello-refused", "balancer")],
    ),
    "frames of others": (
        status(counters={"refused servers: version": 2}), [("notice", "frames-refused", "balancer")],
    ),
    "nonsense": (
        status(counters={"impossible: figures that cannot be": 1}), [("notice", "impossible", "balancer")],
    ),
    "one that was added, beside much": (
        status(server(1, bytes_stored=FREE), server(2, bytes_stored=FREE), server(3),
               rebalance=RebalanceStatus(uneven=1.0)),
        [("notice", "uneven", "cluster")],
    ),
    "one that was added, beside little": (status(rebalance=RebalanceStatus(uneven=1.0)), []),
    "one that was added, and gets its share": (
        status(server(1, bytes_stored=FREE), server(2, bytes_stored=FREE), server(3),
               rebalance=RebalanceStatus(True, uneven=1.0)),
        [],
    ),
    "a balancer's full disk": (
        status(counters={"catalog disk full": 1}), [("problem", "disk-full", "balancer")],
    ),
    "a catalog without its second copy": (
        status(counters={"archive missing": 1}), [("problem", "no-catalog-archive", "balancer")],
    ),
    "rarely starved": (status(counters={"heartbeat asleep": 11}, uptime_s=1e6), []),
    "starved": (status(counters={"heartbeat asleep": 11}), [("notice", "starved", "balancer")]),
    "one balancer of several": (status(balancers=balancers("following", "following")), []),
    "a balancer that is away": (
        status(balancers=balancers("following", "away", heard_age_s=99.0)),
        [("problem", "balancer-away", "b-3")],
    ),
    "a balancer that has another address now": (
        status(balancers=balancers("following", "away", name="b-2")), [("notice", "balancer-moved", "b-2")],
    ),
    "nobody to take over": (
        status(balancers=balancers("away", "away")),
        [
            ("problem", "balancer-away", "b-2"),
            ("problem", "balancer-away", "b-3"),
            ("problem", "no-standby", "balancers"),
        ],
    ),
    "nobody else has come": (status(balancers=balancers()), [("problem", "no-standby", "balancers")]),
    "a balancer that is far behind": (
        status(balancers=balancers("following", behind=5_000)), [("problem", "balancer-behind", "b-2")],
    ),
    "a balancer that prepares its catalog": (
        status(balancers=balancers("away", is_preparing=True)),
        [("problem", "balancer-behind", "b-2"), ("problem", "no-standby", "balancers")],
    ),
    "without the log nobody knows of the others": (
        status(balancers=balancers("away", "away"), log="no majority of etcd answers"),
        [("problem", "shared-log", "balancers")],
    ),
    "apps that are well": (status(apps=[app(), app(), app("dead"), app(name="blog", prefix="/blog/")]), []),
    "an app that died": (status(apps=[app("dead"), app("dead")]), [("problem", "app-dead", "shop-1")]),
    "an app that died, and was started under another name": (
        status(apps=[app("dead"), app(name="shop-2")]), [],
    ),
    "an app whose prefix another one has": (
        status(apps=[app(), app(name="shop-2", text=TAKEN)]), [("problem", "app-unused", "shop-2")],
    ),
    "an app that is drained": (
        status(apps=[app("draining", draining=True, busy=1), app("drained", draining=True)]),
        [("notice", "draining", "shop-1")],
    ),
    "an app that was drained": (
        status(apps=[app("drained", draining=True)]), [("notice", "drained", "shop-1")],
    ),
    "an app that failed often": (status(apps=[app(failed=6)]), [("notice", "app-failed", "shop-1")]),
    "an app that failed now and then": (status(apps=[app(failed=4)]), []),
    "plain counters": (status(counters={"lookups": 5, "heartbeat lost-beats": 7}), []),
}  # fmt: skip


def texts(seen: Observations) -> str:
    return "\n".join(f"{each.where}: {each.text}. {each.next}" for each in examine(seen))


def test_doctor_suggests_checking_the_balancer_address_if_no_server_connected() -> None:
    told = status(server(1, "dead", incarnation=0), server(2, "dead", incarnation=0), uptime_s=60.0)
    said = texts(Observations(told, told, {}, "tcp://192.0.2.7:5600"))
    assert "web-1: has not connected since the balancer started 60 s ago" in said
    assert "--balancer is the address of this balancer, tcp://192.0.2.7:5600" in said


def test_doctor_reports_an_unreachable_leader_and_names_the_relay() -> None:
    told = status(balancers=balancers("following", "following"))
    said = texts(Observations(told, told, relay="tcp://in-no-list:5600"))
    assert (
        "balancers: the leader b-1 is unreachable from this host; requests are relayed through"
        " tcp://in-no-list:5600" in said
    )


def test_doctor_reports_an_unreachable_server_that_advertises_loopback() -> None:
    told = status(server(1, "joining", unanswered=3), server(2), server(3))
    said = texts(Observations(told, told))
    assert "127.0.0.1 (the default), which only its own host can reach" in said and "set --bind" in said
    far = {2: ServerProbe(error="no answer")}
    told = status()
    said = texts(Observations(told, told, far, "tcp://192.0.2.7:5600"))
    assert "127.0.0.1 (the default), which only its own host can reach" in said
    assert "only its own host" not in texts(Observations(told, told, far, "tcp://127.0.0.1:5600"))


def test_doctor_suggests_a_rebuild_if_an_empty_catalog_refuses_stored_pages() -> None:
    refused = [RefusedServer("web-1", 70, "wrong-cluster", "it belongs to another cluster", 0.5)]
    counters = {"hello refused: wrong-cluster": 9}
    empty = status(servers=[], pages=0, page_copies=[0] * 4, counters=counters, refused=refused)
    before = replace(empty, counters={"hello refused: wrong-cluster": 8})
    assert found(empty, before) == [("problem", "hello-refused", "balancer")]
    said = texts(Observations(before, empty))
    assert "join requests from web-1 were refused (wrong-cluster), offering 70 files" in said
    assert "--rebuild" in said and "empty directory" not in said
    full = status(counters=counters, refused=refused)
    assert "--balancer of its own cluster" in texts(Observations(full, full))


def test_doctor_suggests_the_old_directory_if_an_empty_catalog_refuses_servers() -> None:
    """They name their cluster in each message, so not even a hello of theirs is read."""
    empty = status(servers=[], pages=0, page_copies=[0] * 4, counters={"refused servers: realm": 9})
    before = replace(empty, counters={"refused servers: realm": 8})
    assert found(empty, before) == [("problem", "frames-refused", "balancer")]
    assert "start it with its previous data directory" in texts(Observations(before, empty))


def test_doctor_suggests_restarting_clients_of_a_previous_cluster() -> None:
    told = status(counters={"refused clients: realm": 5})
    assert found(told) == [("notice", "frames-refused", "balancer")]
    assert "restart those that should use this cluster" in texts(Observations(told, told))


def test_doctor_reports_a_server_refused_for_a_duplicate_name() -> None:
    taken = RefusedServer("web-1", 0, "refused", "the name web-1 is another server's", 0.5)
    told = status(counters={"hello refused: refused": 9}, refused=[taken])
    said = texts(Observations(told, told))
    assert "requests from web-1 were refused (refused) since the balancer started. the name web-1 is" in said


@pytest.mark.parametrize("case", CASES)
def test_each_cluster_status_produces_the_expected_findings(case: str) -> None:
    told, wanted = CASES[case]
    assert found(told) == wanted


def test_growing_count_of_refused_joins_is_a_problem() -> None:
    before = status(counters={"hello refused: behind": 2})
    after = status(counters={"hello refused: behind": 3})
    assert found(after, before) == [("problem", "hello-refused", "balancer")]


def test_share_of_failed_responses_is_no_problem_because_a_stranger_can_raise_it() -> None:
    before = status(apps=[app(served=10_000)])
    after = status(apps=[app(served=10_020, failed=5)])
    assert found(after, before) == []


def test_doctor_names_the_app_to_drain_when_a_prefix_is_taken() -> None:
    told = status(apps=[app(name="a shop"), app(name="shop-2", text=TAKEN)])
    said = texts(Observations(told, told))
    assert "shop-2: gets no requests: a shop (shop:app) already serves /shop/. to let it take over: " in said
    assert "dws node drain 'a shop'" in said


def test_doctor_reports_pages_hidden_by_an_app() -> None:
    told = status(apps=[app()])
    [finding] = examine(Observations(told, told, hidden={"/shop/": "/shop/index.html", "/gone/": "/gone/a"}))
    assert (finding.level, finding.code, finding.where) == ("notice", "hidden-pages", "shop-1")
    assert "such as /shop/index.html" in finding.text


def test_doctor_reports_live_servers_that_it_cannot_reach() -> None:
    told = status(server(1), server(2), server(3, "dead"))
    silent = ServerProbe(error="no answer", http_error="refused")
    assert found(told, s1=silent, s3=silent) == [
        ("problem", "unreachable", "web-1"),
        ("problem", "http-unreachable", "web-1"),
        ("problem", "dead", "web-3"),
    ]


@pytest.mark.parametrize("state", ["suspect", "joining", "dead", "contested"])
def test_server_that_is_not_alive_is_not_also_reported_as_unreachable(state: str) -> None:
    silent = ServerProbe(error="no answer", http_error="refused")
    told = status(server(1, state), server(2), server(3))
    codes = {code for _, code, where in found(told, status(), s1=silent) if where == "web-1"}
    assert len(codes) == 1 and codes.isdisjoint({"unreachable", "http-unreachable"})


@pytest.mark.parametrize("before", [{"state": "suspect"}, {"state": "joining"}, {"incarnation": 6}])
def test_server_that_returned_between_samples_is_not_reported_as_unreachable(
    before: dict[str, Any],
) -> None:
    silent = ServerProbe(error="no answer", http_error="refused")
    first = status(replace(server(1), **before), server(2), server(3))
    assert found(status(), first, s1=silent) == [("notice", "came-back", "web-1")]


def test_doctor_reports_a_nearly_reached_file_limit_and_clock_skew() -> None:
    assert found(status(), s1=ServerProbe(files=900, files_max=1000)) == [("problem", "file-limit", "web-1")]
    assert found(status(), s1=ServerProbe(files=700, files_max=1000)) == []
    assert found(status(), s2=ServerProbe(clock_s=-60.0)) == [("notice", "clock", "web-2")]


def test_doctor_reports_the_bytes_left_on_full_servers() -> None:
    full = [server(number, bytes_free=35, bytes_stored=2 << 20) for number in (1, 2, 3)]
    findings = {each.code: each.text for each in examine(Observations(status(*full), status(*full)))}
    assert findings["no-room"].startswith("at most 35 more bytes fit on 2 web servers: larger puts fail; ")
    assert "35 bytes are left for uploads" in findings["disk-full"]


def test_disconnected_server_pair_is_reported_only_if_in_both_samples() -> None:
    told = status(server(1), server(2), server(3))
    torn = replace(told, pairs=[SilentPair("web-2", "web-1", 12.0)])
    found = examine(Observations(torn, torn))
    (finding,) = [each for each in found if each.level == "problem"]
    assert (finding.code, finding.where) == ("silent-pair", "web-1 and web-2")
    assert "web-2 has had no reply from web-1 for 12 s" in finding.text
    assert told.servers[0].endpoint in finding.next
    assert not examine(Observations(told, torn)), "a lost connection, perhaps"
    assert not examine(Observations(torn, told)), "a lost connection, perhaps"


def test_doctor_lists_ten_disconnected_pairs_and_counts_the_rest() -> None:
    pairs = [SilentPair(f"web-{one}", f"web-{two}", 9.0) for one in range(1, 9) for two in range(9, 17)]
    torn = replace(status(server(1), server(2), server(3)), pairs=pairs)
    found = examine(Observations(torn, torn))
    assert len(found) == 11 and "54 more pairs" in found[-1].text


def test_too_few_copies_finding_reports_the_repair_progress() -> None:
    def step(repair: RepairStatus) -> str:
        told = status(page_copies=[0, 2, 8, 0], repair=repair)
        return examine(Observations(told, told))[0].next

    assert "5 s left" in step(RepairStatus(missing=2, pages_s=3.0, left_s=5.0))
    assert "no server may take" in step(RepairStatus(missing=2, text="no server may take a copy"))
    assert "is starting" in step(RepairStatus(missing=2))


def test_server_name_is_shell_quoted_in_the_suggested_command() -> None:
    told = status(server(1), server(2), server(3, "dead", name="we b/1"))
    [dead] = examine(Observations(told, told, {}))
    assert "dws node forget 'we b/1'" in dead.next


@pytest.mark.parametrize(
    ("balancer", "endpoint", "keyed", "is_told"),
    [
        ("tcp://127.0.0.1:5600", "tcp://127.0.0.1:5610", False, False),
        ("tcp://192.0.2.10:5600", "tcp://192.0.2.11:5610", True, False),
        ("tcp://192.0.2.10:5600", "tcp://127.0.0.1:5610", False, True),
        ("tcp://127.0.0.1:5600", "tcp://192.0.2.11:5610", False, True),
    ],
)
def test_doctor_reports_a_cluster_without_keys_unless_it_is_on_loopback(
    balancer: str, endpoint: str, keyed: bool, is_told: bool
) -> None:
    told = status(*(server(number, endpoint=endpoint) for number in (1, 2, 3)))
    findings = examine(Observations(told, told, {}, balancer, keyed))
    assert [(each.level, each.code) for each in findings] == ([("notice", "no-keys")] if is_told else [])


def test_balancer_that_lags_in_only_one_sample_is_not_reported() -> None:
    told = status(balancers=balancers("following", behind=5_000))
    assert found(told, status(balancers=balancers("following"))) == []


def test_unreachable_web_servers_are_not_reported_while_etcd_has_no_quorum() -> None:
    told = status(balancers=balancers("away"), log="no majority of etcd answers")
    assert found(told, s1=ServerProbe(error="not in time", http_error="timed out")) == [
        ("problem", "shared-log", "balancers")
    ]


@pytest.mark.parametrize(
    ("leader_s", "server_s", "keyed", "level", "where", "harm"),
    [
        (0, 10_800, False, "notice", "web-1", "dates"),
        (0, 10_800, True, "problem", "web-1", "valid ones are rejected"),
        (0, -10_800, True, "problem", "web-1", "expired ones are accepted"),
        (60, 0, False, "notice", "b-1", "too early"),
        (-10_800, 0, False, "problem", "b-1", "too late"),
        (10_800, 10_801, True, "notice", "cluster", "sync this host's clock"),
    ],
)
def test_clock_skew_finding_names_the_node_and_the_consequence(
    leader_s: float, server_s: float, keyed: bool, level: str, where: str, harm: str
) -> None:
    told = status(balancers=balancers("following"))
    probes = {1: ServerProbe(clock_s=server_s)}
    [finding] = examine(Observations(told, told, probes, keyed=keyed, clock_s=leader_s))
    assert (finding.level, finding.where) == (level, where) and harm in finding.next


@pytest.mark.parametrize("disk_full", [False, True])
def test_remedy_mentions_the_quota_only_if_the_disk_itself_is_not_full(disk_full: bool) -> None:
    told = status(server(1), server(2, bytes_free=0, disk_full=disk_full))
    assert ["quota" in each.next for each in examine(Observations(told, told))] == [not disk_full] * 2


@pytest.mark.parametrize(("name", "called"), [("b-2", "b-2"), ("web-1", "tcp://b-2:5600")])
def test_remedy_uses_a_balancers_address_if_a_web_server_has_the_same_name(name: str, called: str) -> None:
    told = status(balancers=balancers("away", name=name))
    assert examine(Observations(told, told))[0].next.endswith(f"dws node forget {called}")


@pytest.mark.parametrize(
    ("counter", "count", "level"),
    [
        ("expired node key from 192.0.2.1", 3, "problem"),
        ("unknown key from 192.0.2.1", 3, "problem"),
        ("key of another cluster", 3, "problem"),
        ("expired client key from 192.0.2.1", 3, "notice"),
        ("expired node key from 192.0.2.1", 2, ""),
    ],
)
def test_repeatedly_refused_keys_are_reported(counter: str, count: int, level: str) -> None:
    counters = {f"refused key: {counter}": count}
    expected = [(level, "key-refused", "cluster")] if level else []
    assert found(status(counters=counters)) == expected
    assert found(status(), s2=ServerProbe(counters=counters)) == expected


def test_misdated_key_rotation_is_a_problem() -> None:
    assert found(status(counters={"key rotation misdated": 1})) == [("problem", "key-rotation", "cluster")]


def test_the_address_is_not_blamed_while_node_keys_are_refused() -> None:
    absent = [server(number, "dead", incarnation=0) for number in (1, 2)]
    told = status(*absent, counters={"refused key: expired node key from 192.0.2.1": 9})
    first, *others = examine(Observations(told, told))
    assert first.code == "key-refused" and "192.0.2.1" in first.text
    assert others and all("refusing keys" in each.next for each in others)


@pytest.mark.parametrize("state", ["alive", "dead"])
def test_a_server_that_rejects_the_key_is_not_called_unreachable(state: str) -> None:
    told = status(server(1), server(2), server(3, state))
    assert found(told, s3=ServerProbe("no answer", rejects_key=True)) == [("problem", "keys-differ", "web-3")]
