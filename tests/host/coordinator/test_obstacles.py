"""The text that says what the coordinator is waiting for."""

from dws.host.coordinator.runner import QUIET_S, Obstacles


def test_error_is_shown_only_after_the_quiet_period():
    obstacles = Obstacles()
    for now, awaited, text in [
        (0, {"etcd": "refused", "pages": ""}, "etcd, and for pages"),
        (QUIET_S, {"etcd": "timeout", "pages": ""}, "etcd (timeout), and for pages"),
        (QUIET_S + 1, {}, ""),
        (QUIET_S + 2, {"etcd": "refused"}, "etcd"),
    ]:
        assert obstacles.describe(awaited, now) == text
