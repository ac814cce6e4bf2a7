"""An upload's claims last only while its client shows signs of life."""

from msgspec.structs import replace

from dws.balancer.core.events import Tick
from dws.protocol.messages import Reserved, Stage, Status
from dws.webserver.staging import Staging
from tests.balancer.desk import HASTY, Desk, page, record
from tests.balancer.requests.test_quotas import Shop

IMPATIENT = replace(HASTY, stage_idle_s=2.0)


def wait(desk: Desk, seconds: int, uploads: list[int]) -> None:
    """Let time pass while the web servers report that they receive `uploads`."""
    for _ in range(2 * seconds):
        desk.now += 0.5
        for figure in desk.figures.values():
            desk.beat(figure, uploads=uploads)
        desk.happen(Tick(desk.now + desk.wall_offset_s))
        desk.answer_asks()


def test_quota_claim_ends_when_the_upload_stops_and_cannot_exceed_the_quota_later() -> None:
    shop = Shop(IMPATIENT)
    number, reserved = shop.reserve("/shop/film", 70)
    wait(shop.desk, 3, [reserved.version])
    assert not shop.put("/shop/other", 70)
    wait(shop.desk, 3, [])
    assert shop.desk.get(Status()).open_batches == 0 and shop.put("/shop/other", 70)
    shop.upload("/shop/film", 70, reserved, number)
    assert shop.desk.outcome(number).reason == "quota"


def test_web_server_reports_an_upload_only_while_data_arrives() -> None:
    staging = Staging(HASTY)
    staging.stage(b"peer", Stage(bytes(16), 7, 1, []), memoryview(b""), 10.0)
    assert (staging.receiving(11.0), staging.receiving(20.0)) == ([7], [])


def test_idle_upload_can_continue() -> None:
    shop = Shop(IMPATIENT)
    number, reserved = shop.reserve("/shop/film", 70)
    wait(shop.desk, 3, [])
    wait(shop.desk, 1, [reserved.version])
    assert not shop.put("/shop/other", 70)
    shop.upload("/shop/film", 70, reserved, number)
    shop.desk.fsync()
    assert shop.desk.version("/shop/film")


def test_claim_ends_when_client_and_server_have_died() -> None:
    shop = Shop(IMPATIENT)
    shop.reserve("/shop/film", 70)
    shop.desk.die(shop.server)
    shop.desk.wait(2.5)
    assert shop.desk.get(Status()).open_batches == 0


def test_abandoned_batch_with_one_copy_ends() -> None:
    desk = Desk("web-1", "web-2")
    reserved = desk.reserve(1, page("/a"), deadline_s=3_600)
    desk.store_on(desk.figure(reserved.primary.number), record("/a", reserved.version))
    wait(desk, 61, [])
    assert desk.outcome(1).state == "never"


def test_idle_batch_makes_room_for_a_new_one() -> None:
    desk = Desk("web-1", "web-2", config=replace(IMPATIENT, open_batches_max=1))
    desk.reserve(1, page("/a"))
    wait(desk, 3, [])
    assert isinstance(desk.reserve(2, page("/b")), Reserved)
