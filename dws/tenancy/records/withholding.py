"""The records of the upgrade after which addresses withhold files. `dws.config.upgrade` writes them."""

from typing import Final

from blake3 import blake3
from msgspec import Struct

from dws.protocol.names import CONFIG_PREFIX
from dws.tenancy.records.kind import Effect, RecordKind, declare

WITHHOLDING_PAGE: Final = f"{CONFIG_PREFIX}withholding"
_UPGRADE_MARKS: Final = f"{CONFIG_PREFIX}upgrade-marks/"


class Withholding(Struct, frozen=True):
    """Says that gateways withhold guarded and hidden files. Only the presence of its page counts."""


class UpgradeMark(Struct, frozen=True, omit_defaults=True):
    """Says that the upgrade has written the mark at an address, and that no owner has confirmed it."""

    address: str
    removed_at: float = 0.0


# Every cluster has its own, so that no restore can replace it.
declare(
    RecordKind(
        prefix=WITHHOLDING_PAGE,
        record_type=Withholding,
        effect=Effect.PROTECTS,
        omits_required=True,
        is_automatic=True,
        is_backed_up=False,
        is_disposable=True,
    )
)
declare(
    RecordKind(
        prefix=_UPGRADE_MARKS,
        record_type=UpgradeMark,
        page=lambda it: _UPGRADE_MARKS + blake3(it.address.encode()).hexdigest(16),
        effect=Effect.NONE,
        describe=lambda it: f"note on the unconfirmed mark at {it.address}",
    )
)
