"""The URLs that the release commands print for a site and its previews."""

from functools import cached_property
from urllib.parse import quote, urlsplit

from dws.cli import output
from dws.cli.session import Session
from dws.deploy.domains import url_on_domain
from dws.deploy.preview_links import at_gateway, running_gateway_url
from dws.deploy.site import ReleaseInfo
from dws.errors import DwsError
from dws.tenancy.records import Domain


class SiteUrls:
    """Builds a site's URLs from its domains and what the settings or the cluster say about the gateway."""

    def __init__(self, session: Session, site: str, domains: list[Domain]) -> None:
        self._session = session
        self._site = site
        self._domains = [domain for domain in domains if not domain.host.startswith("*.")]
        self._settings = session.settings.of("gateway")
        self.gateway = session.gateway or str(next(iter(self._settings.get("serve.public_url")), ""))
        """The gateway's URL from --gateway or the settings, or "" if there is none."""

    @property
    def is_port_guessed(self) -> bool:
        """True if the URLs on domains have the default port only because no setting names the gateway's."""
        is_known = self.gateway or self._settings.get("serve.port") or self._uses_cluster_certificates
        return bool(self._domains) and not (is_known or self._https_gateway)

    def live(self) -> list[str]:
        """Return the URL of the site's front page on each of its domains, except for wildcards."""
        return [self._on(domain, f"{quote(self._site)}/") for domain in self._domains]

    def preview(self, release: ReleaseInfo) -> str:
        """Return the URL of a preview, on its own host name if it has one."""
        if release.preview_url:
            return at_gateway(release.preview_url, self.gateway)
        path = release.preview_path
        return self._on(self._domains[0], path) if self._domains else self._fallback + path

    def _on(self, domain: Domain, path: str) -> str:
        if gateway := self.gateway or self._https_gateway:
            url = urlsplit(gateway)
            scheme, port = url.scheme, url.port
        else:
            is_https = self._uses_cluster_certificates or self._settings.get("serve.tls_cert")
            scheme = "https" if is_https or domain.host in self._secure_hosts else "http"
            port = self._settings.get("serve.port")
        return url_on_domain(domain, path, scheme, port)

    @property
    def _uses_cluster_certificates(self) -> bool:
        return bool(self._settings.get("serve.acme") or self._settings.get("serve.https"))

    @cached_property
    def _https_gateway(self) -> str:
        """The URL of a running gateway that serves HTTPS although the settings do not say so, or "".

        A gateway with plain HTTP is ignored, because visitors may reach it only through a proxy.
        """
        if self._uses_cluster_certificates or self._settings.get("serve.tls_cert"):
            return ""
        try:
            with self._session.client() as client:
                url = running_gateway_url(client.status())
        except DwsError as error:  # the command itself has succeeded
            output.warn(f"could not look up the gateway's URL: {error}")
            return ""
        return url if url.startswith("https:") else ""

    @cached_property
    def _secure_hosts(self) -> set[str]:
        """The names that have a certificate, unless the settings name a port for plain HTTP."""
        if self._settings.get("serve.port"):
            return set()
        try:
            with self._session.client() as client:
                return {info.host for info in client.certificates() if info.certificate}
        except DwsError as error:  # the command itself has succeeded
            output.warn(f"could not look up the site's certificates: {error}")
            return set()

    @cached_property
    def _fallback(self) -> str:
        """The base URL of a site without a domain: the gateway's, a web server's HTTP endpoint, or ""."""
        if gateway := self.gateway or self._https_gateway:
            return gateway
        with self._session.client() as client:
            urls = [server.http_endpoint for server in client.status().servers if server.state == "alive"]
        return next(filter(None, urls), "")
