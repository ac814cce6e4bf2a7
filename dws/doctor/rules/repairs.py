"""The rules of `dws doctor` for damage that a host has repaired."""

from collections.abc import Iterator, Sequence
from typing import Final

from dws.doctor.rules.findings import Finding, notice, problem
from dws.host.report import RepairReport

REPAIRED: Final = "damage-repaired"
LOSS: Final = "damage-loss"
#: How long a repair raises an alert. The alert ends before the first daily reminder would be sent.
_NEW_S: Final = 3600.0
_LISTED_MAX: Final = 3


def repair_findings(host_name: str, repairs: Sequence[RepairReport]) -> Iterator[Finding]:
    """Yield the findings about a host's repairs. Only a new loss is a problem."""
    check = f"if damage recurs, check the disk and the memory of {host_name}: `journalctl -k`"
    new = [it for it in repairs if it.age_s < _NEW_S]
    if losses := [it for it in new if it.lost]:
        remedy = f"restore what was lost from a backup (this becomes a notice after an hour); {check}"
        yield problem(LOSS, host_name, f"could not repair all damage: {_listed(losses)}", remedy)
    if complete := [it for it in new if not it.lost]:
        yield notice(REPAIRED, host_name, f"repaired damage without a loss: {_listed(complete)}", check)
    if earlier := sorted((it for it in repairs if it not in new), key=lambda it: not it.lost):
        yield notice("earlier-damage", host_name, f"had damage in the last month: {_listed(earlier)}", check)


def _listed(repairs: Sequence[RepairReport]) -> str:
    texts = [f"in {it.path}, {it.repaired}" + (f" (lost: {it.lost})" if it.lost else "") for it in repairs]
    return "; ".join(texts[:_LISTED_MAX]) + ("; the log has more" if len(texts) > _LISTED_MAX else "")
