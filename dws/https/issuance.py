"""The decisions about certificate orders, without I/O: when to order, which step is next, and when to retry.

A gateway claims an order by writing its page conditionally, and renews the claim while it works. It saves
each result before it acts on it. If the gateway dies, its claim lapses, and another gateway continues the
same order at the authority. Clocks affect only when that happens: a gateway that lost its claim cannot save.
"""

from enum import Enum, auto
from random import Random
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.tenancy.orders import Order
from dws.tenancy.records import HostCertificate

CLAIM_S: Final = 10.0
#: How often the I/O layer calls `Issuance.on_tick` while it waits.
TICK_S: Final = 1.0
#: An attempt fails if the authority has not issued the certificate after this long.
ATTEMPT_MAX_S: Final = 300.0
_POLL_FIRST_S: Final = 0.25
_POLL_MAX_S: Final = 5.0
#: The first backoff after an outage, and after a rejection. Let's Encrypt allows five rejections per hour.
_OUTAGE_BACKOFF_S: Final = 5.0
_REJECTION_BACKOFF_S: Final = 120.0
_BACKOFF_MAX_S: Final = 6 * 3600.0
#: The backoff is short enough for this many attempts in the last third of a certificate's lifetime.
_RENEWAL_ATTEMPTS: Final = 10
#: The longest rate limit of Let's Encrypt lasts a week. A longer Retry-After is taken for a mistake.
_RETRY_AFTER_MAX_S: Final = 8 * 86_400.0
_ERROR_MAX_CHARS: Final = 400


class Stage(Enum):
    """What an order at the authority needs next."""

    CHALLENGE = auto()
    """A request to validate the challenge."""
    WAITING = auto()
    """Time, because the authority is validating the challenge or signing the certificate."""
    READY = auto()
    """The certificate signing request."""
    ISSUED = auto()


class Progress(Struct, frozen=True):
    """The authority's view of an order. `challenge` and `chain` are set only at their stages."""

    url: str
    stage: Stage
    challenge: str = ""
    chain: str = ""
    retry_after_s: float = 0.0


class OrderFailed(Exception):
    """A step of an order has failed.

    Args:
        kind: The ACME error type, such as `dns`, or one of dws's own.
        is_temporary: True if the order itself may still succeed, as after an outage or a rate limit.
    """

    def __init__(self, kind: str, text: str, is_temporary: bool = False, retry_after_s: float = 0.0) -> None:
        super().__init__(text)
        self.kind = kind
        self.is_temporary = is_temporary
        self.retry_after_s = retry_after_s


class Step(Enum):
    """A request to the authority. Each ends with the order's Progress, or with OrderFailed."""

    PLACE = auto()
    FETCH = auto()
    VALIDATE = auto()
    FINALIZE = auto()


class Save(Struct, frozen=True):
    """Write the order's page. If someone else has changed it, drop all later effects and end the attempt."""

    order: Order


class Ask(Struct, frozen=True):
    """Wait for `after_s`, send a request about `order`, and pass on the result. No effect follows it."""

    step: Step
    order: Order
    after_s: float = 0.0


class Install(Struct, frozen=True):
    """Store the certificate with the key in `order`, and reset the order's page, in one conditional write."""

    order: Order
    chain: str


Effect = Save | Ask | Install


def needs_order(host: str, certificate: HostCertificate | None, now: float) -> bool:
    """Return True if a host that has this certificate, or none, should get a new one.

    Its authority does not matter. Otherwise one trial with a staging server would replace every certificate.
    """
    if certificate is None:
        return not host.startswith("*.")
    return bool(certificate.directory) and now >= certificate.renew_at


class Applicant(Struct, frozen=True):
    """A gateway that orders certificates.

    Attributes:
        account: Identifies its authority and the cluster's account there.
        started_at: When the gateway started. It ignores the backoff of another authority only for failures
            before that time, so two gateways with different authorities cannot keep each other retrying.
    """

    name: str
    account: str
    started_at: float

    def may_claim(self, order: Order, now: float) -> bool:
        """Return True if nobody works on the order, and its backoff has ended."""
        has_moved = order.account != self.account and order.failed_at < self.started_at
        return now >= order.claimed_until and (has_moved or now >= max(order.retry_at, order.blocked_until))


class Issuance:
    """One gateway's attempt to get one certificate. It is over after effects that contain no `Ask`.

    Args:
        order: The order as it is stored.
        current: The certificate that is to be replaced, if any.
    """

    def __init__(
        self, applicant: Applicant, order: Order, current: HostCertificate | None, rng: Random
    ) -> None:
        self._applicant = applicant
        self._order = order if order.account == applicant.account else Order(order.host, applicant.account)
        self._current = current
        self._rng = rng
        self._deadline = 0.0
        self._poll_s = _POLL_FIRST_S

    def start(self, sealed_key: bytes, for_domain: bool, now: float) -> list[Effect]:
        """Claim the order. `sealed_key` is a new private key, which is used unless an order is under way."""
        self._deadline = now + ATTEMPT_MAX_S
        order = replace(self._order, claimed_by=self._applicant.name, for_domain=for_domain)
        self._order = order if order.url else replace(order, sealed_key=sealed_key)
        return [self._claim(now), Ask(Step.FETCH if order.url else Step.PLACE, self._order)]

    def on_tick(self, now: float) -> list[Save]:
        """Renew the claim once a third of it has passed. The pending `Ask` stays in force."""
        return [self._claim(now)] if now >= self._order.claimed_until - CLAIM_S * 2 / 3 else []

    def on_progress(self, progress: Progress, now: float) -> list[Effect]:
        if progress.stage is Stage.ISSUED:
            return [Install(self._order, progress.chain)]
        before = self._order
        self._order = replace(before, url=progress.url, challenge=progress.challenge or before.challenge)
        # Every gateway must be able to answer the challenge before the authority is asked to check it.
        saves = self.on_tick(now) if self._order == before else [self._claim(now)]
        after_s = 0.0
        if progress.stage is Stage.WAITING:
            after_s = max(self._poll_s, progress.retry_after_s)
            self._poll_s = min(2 * self._poll_s, _POLL_MAX_S)
        if now + after_s > self._deadline:
            text = f"the authority did not issue the certificate within {ATTEMPT_MAX_S:.0f} s"
            return self.on_failure(OrderFailed("timeout", text, True, progress.retry_after_s), now)
        step = {Stage.CHALLENGE: Step.VALIDATE, Stage.READY: Step.FINALIZE}.get(progress.stage, Step.FETCH)
        return [*saves, Ask(step, self._order, after_s)]

    def on_failure(self, failure: OrderFailed, now: float) -> list[Effect]:
        """Release the claim, and record the failure with the time of the next attempt."""
        order = self._order
        if not failure.is_temporary:
            order = replace(order, url="", sealed_key=b"", challenge="")
        blocked_s = min(failure.retry_after_s, _RETRY_AFTER_MAX_S)
        self._order = replace(
            order, claimed_by="", claimed_until=0.0, failures=order.failures + 1, failed_at=now,
            error_kind=_one_line(failure.kind, 40), error=_one_line(str(failure), _ERROR_MAX_CHARS),
            retry_at=now + self._backoff_s(failure), blocked_until=now + blocked_s if blocked_s else 0.0,
        )  # fmt: skip
        return [Save(self._order)]

    def _claim(self, now: float) -> Save:
        self._order = replace(self._order, claimed_until=now + CLAIM_S)
        return Save(self._order)

    def _backoff_s(self, failure: OrderFailed) -> float:
        """Return a delay that doubles with each failure. Jitter spreads out the retries of many orders."""
        first_s = _OUTAGE_BACKOFF_S if failure.is_temporary else _REJECTION_BACKOFF_S
        limit_s = _BACKOFF_MAX_S
        if (current := self._current) is not None:
            limit_s = min(limit_s, (current.not_after - current.renew_at) / _RENEWAL_ATTEMPTS)
        return min(first_s * 2.0 ** min(self._order.failures, 20), limit_s) * self._rng.uniform(1.0, 1.2)


def _one_line(text: str, max_chars: int) -> str:
    """Return text from the authority in a form that is safe for logs and fits into a page's metadata."""
    printable = "".join(it if it.isprintable() else " " for it in text[:max_chars])
    return " ".join(printable.split())
