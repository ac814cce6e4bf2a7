"""The settings of a gateway that may also serve S3 and the console, and the host names of each front end."""

from typing import Any

from dws.errors import ConfigError
from dws.protocol.public_names import PublicNames, is_local_name, public_names
from dws.web.base.settings import ProcessSettings
from dws.web.certificates.settings import NO_PORT
from dws.web.console.settings import ConsoleSettings
from dws.web.s3.process import S3GatewaySettings
from dws.web.sites.gateway import GatewaySettings


class CombinedSettings(GatewaySettings, frozen=True, kw_only=True):
    """The settings of `dws serve gateway`. Raises ConfigError if they contradict each other.

    The names given for a front end with a port of its own apply only to that port, because a site on the
    main port may have the same name.
    """

    s3_port: int = NO_PORT
    s3_hosts: tuple[str, ...] = ()
    s3_domains: tuple[str, ...] = ()
    s3_region: str = ""
    console_port: int = NO_PORT
    console_hosts: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.has_console and self.keys is None:
            raise ConfigError(
                "--hostname and --console-port require a cluster with keys, because the console has no login"
                " without them. Add --keys; see `dws keys --help`"
            )
        if self.hostname:
            self._check_names()

    def _check_names(self) -> None:
        names, owners = self.names, dict.fromkeys(self.site_hosts, "the sites")
        for owner, hosts in (("S3", names.s3), ("the console", names.console)):
            for host in hosts:
                if (other := owners.setdefault(host, owner)) != owner:
                    raise ConfigError(
                        f"{host} cannot serve both {other} and {owner} on one port. Choose another name with"
                        " --s3-hostname or --console-hostname, or add --s3-port or --console-port"
                    )

    @property
    def has_s3(self) -> bool:
        return bool(self.hostname) or self.s3_port != NO_PORT

    @property
    def has_console(self) -> bool:
        return bool(self.hostname) or self.console_port != NO_PORT

    @property
    def api_ports(self) -> dict[str, int]:
        """The ports that S3 and the console have to themselves, by role."""
        ports = {"s3": self.s3_port, "console": self.console_port}
        return {role: port for role, port in ports.items() if port != NO_PORT}

    @property
    def processes(self) -> int:
        return 2 * self.workers if self.has_s3 or self.has_console else self.workers

    @property
    def names(self) -> PublicNames:
        """The names on the main port. Use this only if there is a `hostname`."""
        s3 = (*self.s3_hosts, *self.s3_domains) if self.s3_port == NO_PORT else ()
        return public_names(self.hostname, s3, self.console_hosts if self.console_port == NO_PORT else ())

    @property
    def bucket_domains(self) -> tuple[str, ...]:
        """The names on the main port below which each subdomain is a bucket."""
        return tuple(it for it in self.names.s3 if it in (f"s3.{self.hostname}", *self.s3_domains))

    @property
    def reserved_hosts(self) -> tuple[str, ...]:
        return (*self.names.all, *(f"*.{it}" for it in self.bucket_domains)) if self.hostname else ()

    @property
    def certificate_hosts(self) -> tuple[str, ...]:
        hosts = [*self.names.all] if self.hostname else []
        hosts += (*self.s3_hosts, *self.s3_domains) if self.has_s3 else ()
        hosts += self.console_hosts if self.has_console else ()
        return (*super().certificate_hosts, *(host for host in hosts if not is_local_name(host)))

    @property
    def optional_hosts(self) -> tuple[str, ...]:
        return (*self.reserved_hosts, *(self.for_s3().optional_hosts if self.has_s3 else ()))

    def for_s3(self) -> S3GatewaySettings:
        domains = (*self.s3_domains, *(self.bucket_domains if self.hostname else ()))
        return S3GatewaySettings(
            **self._shared(), s3_hosts=self.s3_hosts, s3_domains=domains, s3_region=self.s3_region
        )

    def for_console(self, gateway_url: str) -> ConsoleSettings:
        return ConsoleSettings(**self._shared(), console_hosts=self.console_hosts, gateway_url=gateway_url)

    def _shared(self) -> dict[str, Any]:
        return {field: getattr(self, field) for field in ProcessSettings.__struct_fields__}
