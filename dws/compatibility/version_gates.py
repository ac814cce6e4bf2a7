"""The version checks and record decoders of earlier releases, in terms of the declarations of records."""

from collections.abc import Mapping, Sequence
from typing import Final

from dws.errors import Refused
from dws.primitives.versions import is_at_least
from dws.protocol.messages import ClusterStatus
from dws.tenancy.records.buckets import SELECTIVE_RULES
from dws.tenancy.records.domains import DOMAIN_KIND, PREVIEW_DOMAINS, Domain
from dws.tenancy.records.old_nodes import Feature, NodeVersions
from dws.tenancy.records.passwords import PASSWORD_KIND

SELECTIVE_RULES_LEVEL: Final = 6
PREVIEW_HOSTS_LEVEL: Final = 6
PASSWORDS_LEVEL: Final = 7


def nodes_before(status: ClusterStatus, release: tuple[int, int]) -> list[str]:
    return NodeVersions.of(status).lacking(Feature("", release))


def domain_in(page: str, extra: Mapping[str, str]) -> Domain | None:
    return DOMAIN_KIND.document_in(page, extra)


def applies_selective_rules(dws_version: str) -> bool:
    return is_at_least(dws_version, SELECTIVE_RULES.release)


def selective_rules_refusal(old_nodes: Sequence[str]) -> Refused:
    return SELECTIVE_RULES.refusal(old_nodes)


def knows_preview_hosts(dws_version: str) -> bool:
    return is_at_least(dws_version, PREVIEW_DOMAINS.release)


def preview_domain_refusal(old_nodes: Sequence[str]) -> Refused:
    return PREVIEW_DOMAINS.refusal(old_nodes)


def knows_passwords(dws_version: str) -> bool:
    return is_at_least(dws_version, PASSWORD_KIND.since.release)


def passwords_refusal(old_nodes: Sequence[str]) -> Refused:
    return PASSWORD_KIND.since.refusal(old_nodes)
