"""The dispatcher keeps each request inside its group, and balances the others over all groups."""

from collections import Counter, namedtuple
from random import Random

from dws.web.sites.apps.dispatcher import ANY_GROUP, Dispatcher
from patterns.pool import FULL, LATE, Fail, Pool, Send

Member = namedtuple("Member", "group number")
EAST_1, EAST_2, WEST = WORKERS = Member("east", "a"), Member("east", "b"), Member("west", "a")


def dispatcher_with(*workers):
    dispatcher = Dispatcher(lambda: Pool(waiting_max=2))
    for worker in workers:
        dispatcher.add(worker, 4, 0.0)
    return dispatcher


def submit(dispatcher, group, number, now=0.0):
    return dispatcher.submit(Member(group, number), now + 10.0, now)


def test_request_fails_over_inside_its_group_and_never_outside():
    dispatcher, request = dispatcher_with(*WORKERS), Member("east", 1)
    assert submit(dispatcher, *request) == [Send(request, EAST_1)]
    assert dispatcher.remove(EAST_1, 0.0) == [Send(request, EAST_2)]
    assert dispatcher.remove(EAST_2, 0.0) == []
    assert dispatcher.tick(10.0) == [Fail(request, LATE)]
    assert submit(dispatcher, "east", 2, 10.0) == [Fail(("east", 2), LATE)]


def test_request_without_an_account_avoids_the_workers_that_accounts_keep_busy():
    dispatcher = dispatcher_with(EAST_1, WEST)
    for number in range(3):
        submit(dispatcher, "east", number)
    assert [submit(dispatcher, ANY_GROUP, it)[0].worker for it in range(4)] == [WEST, WEST, WEST, EAST_1]


def test_group_that_is_down_fills_only_its_own_queue():
    dispatcher = dispatcher_with(WEST)
    assert [submit(dispatcher, "east", it) for it in range(3)] == [[], [], [Fail(("east", 2), FULL)]]
    assert submit(dispatcher, "west", 0) == [Send(("west", 0), WEST)]


def test_requests_stop_waiting_for_a_group_that_stays_down():
    dispatcher = dispatcher_with(WEST)
    assert submit(dispatcher, "east", 1) == []
    assert dispatcher.tick(10.0) == [Fail(("east", 1), LATE)]
    assert submit(dispatcher, "east", 2, 11.0) == [Fail(("east", 2), LATE)]
    dispatcher.add(EAST_1, 4, 12.0)
    dispatcher.drain(EAST_1)
    assert submit(dispatcher, "east", 3, 13.0) == []
    assert dispatcher.add(EAST_2, 4, 14.0) == [Send(("east", 3), EAST_2)]


def test_each_request_ends_once_and_reaches_only_serving_workers_of_its_group(seed):
    rng, dispatcher, now = Random(seed), dispatcher_with(), 0.0
    serving, running, submitted, ended = set(), {}, [], Counter()

    def apply(effects):
        for effect in effects:
            if isinstance(effect, Send):
                assert effect.worker in serving and effect.request.group in (ANY_GROUP, effect.worker.group)
                running[effect.request] = effect.worker
            elif isinstance(effect, Fail):
                running.pop(effect.request, None)
                ended[effect.request] += 1

    for number in range(5000):
        worker = rng.choice(WORKERS)
        match rng.choice(["add", "drain", "remove", "heard", "tick", "submit", "submit", "end"]):
            case "add":
                serving.add(worker)
                apply(dispatcher.add(worker, 2, now))
            case "drain":
                serving.discard(worker)
                dispatcher.drain(worker)
            case "remove":
                serving.discard(worker)
                apply(dispatcher.remove(worker, now))
            case "heard":
                dispatcher.heard(worker, 0, now)
            case "tick":
                now += rng.choice([0.1, 0.2, 5.0])
                apply(dispatcher.tick(now))
            case "submit":
                submitted.append(Member(rng.choice([ANY_GROUP, worker.group]), number))
                apply(submit(dispatcher, *submitted[-1], now))
            case "end" if running:
                request, _ = running.popitem()
                ended[request] += 1
                apply(dispatcher.pool_of(request).ended(request, now))
    for worker in WORKERS:
        apply(dispatcher.remove(worker, now))
    apply(dispatcher.tick(now + 10.0))
    assert ended == Counter(submitted)


def test_requests_stop_waiting_for_an_app_that_stays_down_until_it_returns():
    dispatcher = dispatcher_with(WEST)
    dispatcher.drain(WEST)
    assert submit(dispatcher, ANY_GROUP, 1) == []
    assert dispatcher.tick(10.0) == [Fail((ANY_GROUP, 1), LATE)]
    assert submit(dispatcher, ANY_GROUP, 2, 11.0) == [Fail((ANY_GROUP, 2), LATE)]
    dispatcher.add(WEST, 4, 12.0)
    dispatcher.drain(WEST)
    assert submit(dispatcher, ANY_GROUP, 3, 13.0) == []
