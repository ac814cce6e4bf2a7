"""The settings of a console."""

from dws.errors import ConfigError
from dws.protocol.addresses import is_loopback
from dws.web.base.settings import ProcessSettings


class ConsoleSettings(ProcessSettings, frozen=True, kw_only=True):
    """The settings of a console.

    Attributes:
        console_hosts: The console's own host names, which get certificates.
        gateway_url: The URL at which visitors reach the HTTP gateway, for links to sites.
    """

    port: int = 9001
    console_hosts: tuple[str, ...] = ()
    gateway_url: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.keys is None and not is_loopback(self.bind):
            raise ConfigError(
                f"the console cannot listen on {self.bind}: on a cluster without keys it has no login, so it"
                " listens only on loopback. Use --bind 127.0.0.1, or give the cluster keys with --keys"
            )

    @property
    def host(self) -> str:
        return next(iter(self.console_hosts), super().host)

    @property
    def certificate_hosts(self) -> tuple[str, ...]:
        return self.console_hosts
