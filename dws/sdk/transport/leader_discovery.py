"""Finds the leading balancer for a client or HTTP process: resolves host names and schedules probes."""

from math import inf
from typing import TYPE_CHECKING, Any, Final

from dws.auth.profiles import saved_token
from dws.client.balancers import PROBE_S, LeaderTracker
from dws.client.operation import Directory
from dws.client.tunnel import GATEWAYS_BALANCER
from dws.errors import ConfigError, GatewayUnreachable, NotAllowed
from dws.protocol.addresses import is_http_url, parse_origin, split_list
from dws.protocol.messages import Error, Ping, Relay
from dws.runtime.dns import Addresses

if TYPE_CHECKING:
    from dws.sdk.transport.balancer_watch import BalancerWatch
    from dws.sdk.tunnel.bridge import Bridge

#: The balancers' host names are resolved again after this long without a reply.
_RESOLVE_AFTER_S: Final = 1.0


class LeaderDiscovery(LeaderTracker):
    """Finds the leader among the comma-separated endpoints in `given`. Raises ConfigError if invalid.

    With a `bridge`, `given` is the URL of a gateway, and the search starts at that gateway's balancer.
    """

    def __init__(self, given: str, directory: Directory, bridge: "Bridge | None" = None) -> None:
        self.bridge = bridge
        self.addresses = Addresses([GATEWAYS_BALANCER] if bridge else split_list(given))
        super().__init__(self.addresses.endpoints, directory)
        self.given = given
        self.watch: BalancerWatch | None = None
        """In a node, the source of further balancers, which is current even after a long idle time."""
        self._search_at = -inf
        self._contacted: set[str] = set()

    @property
    def may_move(self) -> bool:
        """True if the leader may soon appear at another endpoint."""
        has_learned = self.others or (self.watch and self.watch.has_learned)
        return bool(self.addresses.has_file or self.bridge or has_learned)

    def search(self, heard_at: float, now: float) -> list[tuple[str, Ping | Relay]]:
        """Return the pings that look for the leader, rate-limited. `heard_at` is the last reply's time."""
        if now < self._search_at:
            return []
        self._search_at = now + PROBE_S
        if self.addresses.has_file or now >= heard_at + _RESOLVE_AFTER_S:
            self.addresses.look_up(now)
        self._refresh()
        return self.probes()

    def _refresh(self) -> None:
        watched = self.watch.endpoints if self.watch is not None else []
        self.set_endpoints(list(dict.fromkeys(self.addresses.endpoints + watched)))

    def take_forgotten(self) -> set[str]:
        """Return the endpoints that were dropped since the last call, whose sockets can be closed."""
        before, self._contacted = self._contacted, {self.endpoint, self.asked, *self.others}
        return before - self._contacted

    def told(self, endpoint: str, answer: Any, look: Ping | Relay | None, now: float) -> str:
        """Update the known leader from a balancer's reply. Return the old endpoint if it changed, else ""."""
        if type(answer) is Error and answer.leader == "":
            self.addresses.look_up(now)
            self._refresh()
        silent = self.asked
        # The caller must resend the requests that are pending at the returned endpoint.
        return silent if self.answered(endpoint, answer, look) else ""

    def no_answer(self, tried_s: float) -> str:
        """Return the error message for a call that got no reply from the leader for `tried_s` seconds."""
        if self.bridge and (failure := self.bridge.failure):
            _, error = failure
            was_retried = isinstance(error, GatewayUnreachable)
            return f"{error} (tried for {tried_s:.0f} s)" if was_retried else str(error)
        where = self.given
        if self.addresses.has_file:
            where = f"{','.join(self.addresses.endpoints)} (from {where})"
        if self.others_stand_by:
            said = self.why_leaderless
            text = f"no leading balancer at {where}, or it is not responding (tried for {tried_s:.0f} s)"
            return f"{text}; a standby balancer reports: {said}" if said else text
        if self.bridge:
            return f"no answer from {where} for {tried_s:.0f} s"
        if "," in where:
            return f"no answer from {where} for {tried_s:.0f} s: is a balancer running there?"
        return f"no answer from the balancer at {where} for {tried_s:.0f} s: is it running there?"


def bridge_for(address: str, token: str | None, *, has_key: bool) -> "Bridge | None":
    """Return a bridge if `address` is a gateway's URL. Raises DwsError if the credential does not fit."""
    if not is_http_url(address):
        if token:
            raise ConfigError("a token works only with a gateway's URL, such as https://dws.example.org")
        return None
    if any(mark in address for mark in "@?#"):  # the URL is not quoted, because it may hold a token
        raise ConfigError("a gateway's URL must have no user, password or query; pass the token as `token`")
    try:
        url = parse_origin(address)
    except ValueError as error:
        raise ConfigError(f"invalid gateway URL: {error}") from None
    if has_key:
        raise ConfigError(f"a client key does not work with {url}; pass an admin access key as `token`")
    if not (token := (saved_token(url) if token is None else token).strip()):
        raise NotAllowed(f"{url} requires an admin access key; pass it as `token`, or run `dws login {url}`")
    from dws.sdk.tunnel.bridge import Bridge  # other clients need neither TLS nor WebSockets

    return Bridge(url, token)
