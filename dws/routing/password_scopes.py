"""Says where a password is asked for, and where a rule lifts it, by asking `Readers`. There is no I/O."""

from collections.abc import Callable, Collection, Iterator

from msgspec.structs import replace

from dws.access.path_patterns import common_pattern
from dws.routing.rules import rule_source
from dws.routing.survey import Place, Survey, patterns_of
from dws.tenancy.passwords import PasswordInfo, is_folder_prefix, password_prefix
from dws.tenancy.records.proxies import DOMAIN_SCOPES


def with_addresses(survey: Survey, info: PasswordInfo) -> PasswordInfo:
    """Return the entry of a prefix's password with its `urls` and its `exempt` paths."""
    prefix = info.prefix if is_folder_prefix(info.prefix) else DOMAIN_SCOPES + info.prefix
    domains = () if info.previews else survey.domains_around(prefix)
    places = [Place(it.host, f"/{prefix[len(password_prefix(it, '')) :]}*") for it in domains]
    return _described(survey, info, places, survey.readers.passwords)


def rule_passwords(survey: Survey) -> Iterator[PasswordInfo]:
    """Yield an entry for each user of a domain's rule. Its `prefix` is the rule's address."""
    for host, domain in sorted(survey.readers.config.domains.items()):
        for index, rule in enumerate(domain.rules):
            sources = {rule_source(host, index, rule)}
            for user in sorted(rule.passwords):
                info = PasswordInfo(host + rule.path, user, False, 0.0)
                places = [Place(host, patterns_of(rule.path)[-1])]
                info = _described(survey, info, places, lambda _: sources)  # noqa: B023 (called at once)
                yield replace(info, exempt=(*info.exempt, *(host + it for it in rule.except_paths)))


def _described(
    survey: Survey, info: PasswordInfo, places: list[Place], sources_of: Callable[[str], Collection[str]]
) -> PasswordInfo:
    """Fill in the addresses of a password. `sources_of` returns the sources of that of a page name."""
    readers = survey.readers

    def is_asked(place: Place, method: str = "GET") -> bool:
        guards = readers.way(place.host, place.sample, method).guards
        return any(it in guards for it in sources_of(readers.table(place.host).root + place.sample))

    exempt = (
        place.host + part
        for place in places for rule in readers.config.domains[place.host].rules
        if rule.no_password and (part := common_pattern(place.pattern, patterns_of(rule.path)[0]))
        if rule.match_headers or not is_asked(Place(place.host, part), min(rule.methods, default="GET"))
    )  # fmt: skip
    urls = (it.host + it.pattern.removesuffix("*") for it in places if is_asked(it))
    return replace(info, urls=tuple(sorted(urls)), exempt=tuple(sorted(exempt)))
