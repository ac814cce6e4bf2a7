"""The stored progress of a certificate order, through which gateways cooperate.

Each host name has one order page. Whoever orders, attaches or removes the host's certificate writes that page
conditionally, so only one of them succeeds. The page is not part of the configuration, so the steps of an
order do not make gateways reload anything.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dws.primitives.stored_times import credible, is_misdated
from dws.protocol.messages import Record
from dws.protocol.names import ACME_PREFIX

ORDERS: Final = f"{ACME_PREFIX}orders/"
ACCOUNTS: Final = f"{ACME_PREFIX}accounts/"
#: Each page in this folder stands for a TXT record that a gateway may have published, until it is removed.
TXT_RECORDS: Final = f"{ACME_PREFIX}records/"
PREVIEW_BUDGET: Final = f"{ACME_PREFIX}previews"
#: The error kinds for an account that its holder has deactivated, and for any other refusal of the account.
ACCOUNT_DEACTIVATED: Final = "accountDeactivated"
ACCOUNT_REJECTED: Final = "accountRejected"
#: The error kinds for a DNS provider that does not take a record, and for name servers that do not serve it.
DNS_REFUSED: Final = "dnsProvider"
DNS_NOT_UPDATED: Final = "dnsNotUpdated"
CLAIM_S: Final = 10.0
_DOCUMENT: Final = "order"


class Order(Struct, frozen=True, omit_defaults=True):
    """The attempts to get a certificate for `host` since the last success. Times are Unix timestamps.

    Attributes:
        account: Identifies the authority and the cluster's account there. It is "" before the first attempt.
        for_domain: True if the order matters only while `host` is one of the cluster's domains.
        claimed_by: The name of the gateway that works on the order.
        claimed_until: When another gateway may take the order over, or 0 if nobody works on it.
        url: The authority's URL for the order, once it has been placed.
        sealed_key: The private key of the certificate to be, encrypted for the cluster.
        challenge: The value of the TXT record for DNS-01, or the response to HTTP-01: the challenge's token,
            a dot, and the account key's thumbprint.
        failures: The number of consecutive failed attempts.
        error_kind: The last failure's ACME error type, such as `dns`, or one of dws's own.
        retry_at: The end of the backoff after the last failure.
        blocked_until: The end of the delay that the authority demanded with Retry-After.
        placed_at: When the order at `url` was placed.
        rejections_until: When the authority's rate limit will have forgotten all rejected attempts.
        visit_retries: How often a visitor has shortened the backoff.
        credentials: Identifies the DNS provider and the account binding of the last attempt.
    """

    host: str
    account: str = ""
    for_domain: bool = False
    claimed_by: str = ""
    claimed_until: float = 0.0
    url: str = ""
    sealed_key: bytes = b""
    challenge: str = ""
    failures: int = 0
    failed_at: float = 0.0
    error_kind: str = ""
    error: str = ""
    retry_at: float = 0.0
    blocked_until: float = 0.0
    placed_at: float = 0.0
    rejections_until: float = 0.0
    visit_retries: int = 0
    credentials: str = ""

    @property
    def page(self) -> str:
        return ORDERS + self.host

    @property
    def extra(self) -> dict[str, str]:
        """The user metadata of the order's page."""
        return {_DOCUMENT: msgspec.json.encode(self).decode()}

    def redated(self, seen_at: float) -> "Order":
        """Return this order as if a misdated claim or failure had happened at `seen_at`.

        The backoff keeps its length. Otherwise, gateways whose clocks disagree would retry without a pause.
        """
        order = replace(self, placed_at=credible(self.placed_at, seen_at))
        if is_misdated(self.claimed_until, seen_at, CLAIM_S):
            order = replace(order, claimed_until=seen_at + CLAIM_S)
        if not is_misdated(self.failed_at, seen_at):
            return order
        error_s = self.failed_at - seen_at
        return replace(
            order, failed_at=seen_at, retry_at=max(0.0, self.retry_at - error_s),
            blocked_until=max(0.0, self.blocked_until - error_s),
            rejections_until=max(0.0, self.rejections_until - error_s),
        )  # fmt: skip


def order_of(host: str, record: Record | None) -> Order:
    """Decode a host's order page. A missing or unreadable page counts as an order without any attempt."""
    try:
        order = msgspec.json.decode(record.extra.get(_DOCUMENT, "") if record else "", type=Order)
    except msgspec.DecodeError:
        return Order(host)
    return order if order.host == host else Order(host)


def orders_of(records: Iterable[Record]) -> dict[str, Order]:
    """Decode a listing of ORDERS by host name."""
    return {(host := it.name.removeprefix(ORDERS)): order_of(host, it) for it in records}
