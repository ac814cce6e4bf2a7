"""What a web server's shell tells of its disk: ages of good reads and writes, and what the disk owes."""

from dws.nodes.read_pool import PendingIo


def test_idle_disk_reports_zero_wait_and_the_age_of_its_last_success() -> None:
    owed = PendingIo()
    assert (owed.age(5.0), owed.wait(5.0)) == (-1.0, 0.0)
    owed.submitted(5.0)
    owed.completed(6.0, good=True)
    assert (owed.age(9.0), owed.wait(9.0)) == (3.0, 0.0)


def test_disk_wait_time_restarts_at_each_completed_operation() -> None:
    owed = PendingIo()
    owed.submitted(5.0)
    owed.submitted(7.0)
    assert owed.wait(8.0) == 3.0
    owed.completed(9.0, good=False)
    assert (owed.age(10.0), owed.wait(10.0)) == (-1.0, 1.0)
    owed.completed(11.0, good=True)
    assert owed.wait(20.0) == 0.0


def test_disk_wait_time_grows_until_a_failing_disk_recovers() -> None:
    owed = PendingIo()
    for now in (5.0, 10.0):
        owed.submitted(now)
        owed.completed(now, good=False)
        owed.failing(now, True)
    assert owed.wait(12.0) == 7.0
    owed.failing(15.0, False)
    assert owed.wait(16.0) == 0.0


def test_long_operation_counts_as_stalled_only_after_its_disk_reads_stop() -> None:
    owed = PendingIo()
    owed.submitted(0.0)
    for now, total, wait_s in [(1.0, 4096, 0.0), (5.0, 8192, 0.0), (6.0, 8192, 1.0), (9.0, -1, 4.0)]:
        owed.watch_reads(now, lambda total=total: total)
        assert owed.wait(now) == wait_s
