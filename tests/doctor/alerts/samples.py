"""Messages for the tests of delivery, and functions that wait for their outcomes."""

from contextlib import closing

from dws.doctor.alerts.courier import Courier
from dws.doctor.alerts.messages import Alert, Message, Outcome
from tests.support.waiting import until


def problem(*texts: str, remedy: str = "dws host ls") -> Message:
    return Message("problem", "shop", "h1", 0.0, tuple(Alert("code", "", it, remedy, 0.0) for it in texts))


PROBLEM = problem("h2 is down")
HEARTBEAT = Message("heartbeat", "shop", "h1", 0.0)
MARKUP = problem("/ü\r\nBcc: x ``` <!channel> @room <b>&lt; [a](https://a.test) =?utf-8?q?=0A?= is lost")


def awaited(courier: Courier, count: int) -> dict[str, Outcome]:
    outcomes = []
    until(lambda: outcomes.extend(courier.poll().items()) or len(outcomes) >= count, "the outcomes")
    assert len(dict(outcomes)) == len(outcomes) == count
    return dict(outcomes)


def delivered(message: Message, *urls: str) -> list[Outcome]:
    with closing(Courier()) as courier:
        courier.send({url: (url, message) for url in urls})
        outcomes = awaited(courier, len(urls))
    return [outcomes[url] for url in urls]
