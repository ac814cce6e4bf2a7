"""The `dws doctor` rule for the stored rules of domains that would be refused if they were new."""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from dws.doctor.rules.findings import Finding, problem
from dws.routing.near_misses import near_misses
from dws.routing.validation import RuleError, checked_rules
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Domain, page_of


def near_miss_findings(config: ClusterConfig) -> Iterator[Finding]:
    """Yield a problem for each value of a rule that probably does not do what its author meant."""
    for domain in config.domains.values():
        file = config.declared_by(page_of(domain))
        source = f"the file {file}" if file else "the output of `dws export`"
        for error in _errors(config, domain):
            remedy = f"correct the rule in {source}, and run `dws apply`"
            yield problem("rule-near-miss", domain.host, str(error), remedy)


def _errors(config: ClusterConfig, domain: Domain) -> Iterator[RuleError]:
    for index, rule in enumerate(domain.rules):
        written = replace(rule, match_headers={name: it or False for name, it in rule.match_headers.items()})
        yield from (RuleError(index, *it) for it in near_misses(config, domain, written))
        # An emptied token is stored like an absent header, but nobody admits only those who have no token.
        admits = rule.no_password or (rule.proxy and any(it.refuses for it in domain.rules[index:]))
        for name, value in rule.match_headers.items():
            if admits and not value and re.search("auth|key|token|secret", name):
                text = f"the rule admits every request without the header {name}; write the token"
                yield RuleError(index, "match_headers", text)
    try:
        checked_rules(domain.rules)
    except RuleError as error:
        yield error
