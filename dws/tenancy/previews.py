"""The host names of previews, such as `3f9a0c2e71b4d856-shop.preview.example.org`, and their certificates.

A label has a hash of the preview's secret, followed by the site. No index is stored, so a host name works
for as long as the site's release list has the preview, even after a restore or an undo.

A host name cannot be guessed, but DNS queries, Referer headers and Certificate Transparency logs reveal it.
It therefore grants no access. That takes the secret itself, which the preview's link has in its query.

Let's Encrypt issues 50 new certificates per registered domain in a week, and accepts 300 orders per account
in three hours. Previews stay well below both, so the rest is always left for the cluster's domains.
"""

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final, NamedTuple, Self
from urllib.parse import quote

from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from dws.errors import BadName
from dws.primitives.stored_times import credible
from dws.protocol.releases import Release, SiteState
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT, Domain

#: The name of the query parameter, and of the cookie, that has a preview's secret.
SECRET_FIELD: Final = "dws-preview"
_HASH_CHARS: Final = 16
_LABEL_MAX_CHARS: Final = 63
_DOMAIN_MAX_CHARS: Final = 253 - _LABEL_MAX_CHARS
_HASH: Final = re.compile(rf"[0-9a-f]{{{_HASH_CHARS}}}")
#: The sites that a label can spell, with `--` for a slash and `---` for a dot.
_SPELLABLE: Final = re.compile(r"(/[a-z0-9]+([.-][a-z0-9]+)*)*")


class PreviewHost(NamedTuple):
    """A host name that has the form of a preview's. The preview need not exist.

    Attributes:
        site: The site's prefix without its trailing slash.
        domain: The nearest domain that serves the site. The preview is as public as that domain is.
    """

    host: str
    site: str
    domain: Domain | None

    @property
    def root(self) -> str:
        """The page name prefix that the host maps to. Pages have the same paths as on the site's domain."""
        return self.domain.prefix[:-1] if self.domain and self.domain.prefix != ROOT else self.site

    def release_in(self, state: SiteState) -> Release | None:
        """Return the preview that has this host name, even if it has been activated since, or None."""
        label = self.host.partition(".")[0]
        return next((it for it in state.kept if it.manifest and _label(self.site, it) == label), None)

    def link_path(self, release: Release) -> str:
        """Return the path and query of the link that opens the preview."""
        return f"{quote(self.site[len(self.root) :])}/?{SECRET_FIELD}={release.link_secret}"


def parse_preview_host(config: ClusterConfig, host: str) -> PreviewHost | None:
    """Return the meaning of a normalized host name, or None if no preview can have that name."""
    domain, suffix = config.domain_of(host), host.partition(".")[0][_HASH_CHARS:]
    if domain is None or not domain.is_for_previews or not _HASH.match(host):
        return None
    spelled = suffix and "/" + suffix[1:].replace("---", ".").replace("--", "/")
    site = _configured_sites(config).get(suffix, spelled) if suffix.startswith("--") else spelled
    if _suffix(site) != suffix:
        return None
    serving = (it for it in config.domains_near(site) if f"{site}/".startswith(it.prefix))
    return PreviewHost(host, site, max(serving, key=lambda it: len(it.prefix), default=None))


def host_of_preview(config: ClusterConfig, site: str, release: Release) -> PreviewHost | None:
    """Return a preview's host, or None if there is no preview domain or no label can identify the site."""
    domain = config.preview_domain
    return parse_preview_host(config, _label(site, release) + domain.host[1:]) if domain else None


def check_preview_domain(host: str) -> None:
    """Raise BadName unless a normalized host name can be a preview domain."""
    if not host.startswith("*."):
        raise BadName(f"a preview domain must be a wildcard, as each preview gets its own name: '*.{host}'")
    if len(host) > _DOMAIN_MAX_CHARS:
        raise BadName(f"the preview domain is too long: {len(host)} characters (limit: {_DOMAIN_MAX_CHARS})")


def _label(site: str, release: Release) -> str:
    return _hash(f"{site} {release.link_secret}") + _suffix(site)


def _suffix(site: str) -> str:
    """Return the part of a label that identifies a site: its name if that fits, otherwise a hash."""
    spelled = site.replace("/", "--").replace(".", "---")[1:]
    fits = _HASH_CHARS + len(spelled) <= _LABEL_MAX_CHARS and _SPELLABLE.fullmatch(site)
    return spelled if fits else f"--{_hash(site)}"


@lru_cache(1)
def _configured_sites(config: ClusterConfig) -> dict[str, str]:
    """Return the buckets and the folders that have a domain, by their suffixes."""
    folders = [*(it.prefix for it in config.domains.values()), *(f"/{name}" for name in config.buckets)]
    return {_suffix(site): site for site in {folder.rstrip("/") for folder in folders}}


def _hash(text: str) -> str:
    return blake3(f"preview host {text}".encode()).hexdigest(_HASH_CHARS // 2)


NAMES_PER_WEEK: Final = 30
#: Certificates count towards the limit on the cluster's configuration records.
HOSTS_MAX: Final = 500
WEEK_S: Final = 7 * 86_400.0
#: Attempts can come in a burst, and then one per period. That is at most 120 in three hours.
_ATTEMPTS_BURST: Final = 60
_ATTEMPT_REFILL_S: Final = 180.0


class PreviewBudget(Struct, frozen=True):
    """The stored record of what previews have used. Times are Unix timestamps.

    Attributes:
        hosts: The host names of the previews that may have a certificate.
        counted: When each name was admitted, or its first certificate was last attempted. A name counts for
            a week from then on, even if its preview is removed.
        attempts_until: When all earlier attempts will have been forgotten.
    """

    hosts: frozenset[str] = frozenset()
    counted: dict[str, float] = {}
    attempts_until: float = 0.0

    def admitting(self, host: str, now: float) -> Self | None:
        """Return this budget with `host` among its hosts, or None if there is no room for it."""
        if host in self.hosts:
            return self
        if len(self.hosts) >= HOSTS_MAX:
            return None
        return replace(self, hosts=self.hosts | {host})._counting(host, now)

    def attempting(self, host: str, now: float, *, is_renewal: bool) -> Self | None:
        """Return this budget charged with one attempt to order a certificate, or None if that must wait."""
        burst_s = _ATTEMPTS_BURST * _ATTEMPT_REFILL_S
        until = max(credible(self.attempts_until, now, burst_s), now) + _ATTEMPT_REFILL_S
        if host not in self.hosts or until > now + burst_s:
            return None
        charged = replace(self, attempts_until=until)
        # The authority does not count a renewal as a new certificate.
        return charged if is_renewal else charged._counting(host, now)

    def without(self, hosts: Collection[str]) -> Self:
        return replace(self, hosts=self.hosts.difference(hosts))

    def _counting(self, host: str, now: float) -> Self | None:
        counted = {name: at for name, at in self.counted.items() if now < credible(at, now) + WEEK_S}
        counted[host] = now
        return replace(self, counted=counted) if len(counted) <= NAMES_PER_WEEK else None
