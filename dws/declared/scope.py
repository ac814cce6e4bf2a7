"""What a non-admin access key may apply: its own domains, with its own folders and upstreams.

Such a key cannot open the tunnel, so a gateway plans and writes for it. The names in a file are checked
before the plan, because even an empty plan would tell the key about another domain's settings.
"""

from collections.abc import Collection, Iterator

from dws.access.policy import Action, FrontEnd, Principal, decide
from dws.config.change import Change
from dws.config.tables import blaming
from dws.declared.file import File
from dws.errors import NotAllowed
from dws.routing.proxies import proxies_of
from dws.routing.rules import parse_login
from dws.sdk.calls import ClientCalls
from dws.sdk.publication import files_published_by
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import is_folder_prefix, overlap, password_prefix
from dws.tenancy.records import AccessKey, Domain, Proxy, Rule, page_of
from dws.tenancy.records.domains import CONSOLE_DOMAIN
from dws.tenancy.upstreams import UNIX, parse_target
from dws.tenancy.validation import checked_host


class Scope:
    """The checks of one key against one configuration. They raise NotAllowed."""

    def __init__(self, key: AccessKey, config: ClusterConfig, hosts: Collection[str]) -> None:
        self._key, self._config, self._hosts = config.keys.get(key.id, key), config, set(hosts)
        self._holder = Principal.of_key(FrontEnd.CONSOLE, self._key)

    def check_names(self, file: File) -> None:
        """Refuse a file that declares anything but the key's own domains and aliases."""
        if self._key.revoked_at:
            raise NotAllowed(f"the access key {self._key.name} was revoked")
        for entry in file.entries:
            if entry.section.record_type is not Domain:
                raise self._refusal(f"declare {entry.section.key}", "move them to an admin's file")
            with blaming(*entry.place):
                hosts = list(map(checked_host, (entry.name, *entry.values.get("aliases", ()))))
            for host in hosts:
                owner = self._config.domains_by_name.get(host)
                if not self.is_own(host):
                    raise self._refusal(f"configure {host}", f"an admin can give it --domain {host}")
                if owner and not self.is_own(owner.host):
                    raise self._refusal(f"take {host} from another domain")

    async def check_changes(self, client: ClientCalls, changes: list[Change]) -> None:
        """Refuse a plan that goes beyond the key's folders and upstreams, or lifts an admin's guard."""
        for change in (it for it in changes if it.has_effect):
            if isinstance(change.new, Proxy) and change.new.removed_at:
                raise self._refusal(f"remove the proxy {change.new.name}")
            if not isinstance(change.new, Domain):
                continue  # an admin's proxy keeps its requests, or an error page ends with its rule
            old, new = change.old or Domain(change.host, is_for_proxies=True), change.new
            if old.is_for_previews or new.is_for_previews:
                raise self._refusal(f"configure {new.host} as a domain for the previews of all sites")
            is_moved = bool(new.removed_at) or old.target != new.target
            if is_moved:
                await self._check_move(client, old, new)
            for rule in (it for it in new.rules if not new.removed_at and (is_moved or it not in old.rules)):
                self._check_rule(old, new, rule)
            for path, _, target in () if new.removed_at else self._opened(new) - self._opened(old):
                raise self._refusal(f"make {new.host}{path} public, because an admin has protected {target}")

    def _opened(self, domain: Domain) -> set[tuple[str, tuple[str, ...], str]]:
        """Return each mark's path and exceptions, with each target of the domain that an admin guards."""
        marks = [it for it in domain.rules if it.public]
        others = self._guarded_by_admin() if marks else []
        targets = [domain.prefix for it in others if it.prefix and overlap(it.prefix, domain.prefix)]
        # One server has many names, so only the ports are compared.
        ports = {_port_of(url) for it in others for url in self._upstreams_of(it)}
        targets += (it for it in self._upstreams_of(domain) if _port_of(it) in ports)
        return {(it.path, it.except_paths, target) for it in marks for target in targets if target}

    def _guarded_by_admin(self) -> list[Domain]:
        others = (it for it in self._config.domains.values() if not self.is_own(it.host))
        return [it for it in others if any(rule.restricts or rule.refuses for rule in it.rules)]

    def _upstreams_of(self, domain: Domain) -> list[str]:
        return [it.url for proxy in proxies_of(self._config, domain) for it in proxy.upstreams]

    async def _check_move(self, client: ClientCalls, old: Domain, new: Domain) -> None:
        config = self._config
        # Even a removed domain gets its passwords back.
        earlier = config.records.get(page_of(new))
        root = password_prefix(earlier if isinstance(earlier, Domain) else old, "")
        kept = "" if new.removed_at else password_prefix(new, "")
        is_unguarded = root != kept and any(not kept.startswith(it) for it in self._foreign_passwords(root))
        if new.host in config.proxies or is_unguarded:
            raise self._refusal(f"move or remove {new.host}, which has an admin's proxies or passwords")
        if new.removed_at or not (prefix := new.prefix):
            return
        may_publish = self._may(Action.CHANGE_VISIBILITY, prefix)
        if not (may_publish or self._may(Action.DEPLOY, prefix)):
            raise self._refusal(f"serve {prefix}", f"an admin can give it --deploy {prefix}")
        if any(it.prefix and overlap(it.prefix, prefix) for it in self._guarded_by_admin()):
            raise self._refusal(f"serve {prefix}, which an admin has protected")
        if not may_publish:
            # A deploy grant reads only releases, and an application may keep its data in the same folder.
            found = await files_published_by(client, config, new)
            if found.served.unlisted or any(map(found.served.is_stored, found.private)):
                raise self._refusal(f"publish the stored files in {prefix}", "deploy the site first")

    def _check_rule(self, old: Domain, domain: Domain, rule: Rule) -> None:
        for url in (it for it in _servers_of(rule) if it not in self._key.upstreams):
            raise self._refusal(f"send requests to {url}", f"an admin can give it --upstream {url}")
        # `localhost:8000` is another server on each host, and the grant names none of them.
        placed = {(up.url, up.host_name) for it in old.rules for up in it.upstreams + it.login_upstreams}
        for up in rule.upstreams + rule.login_upstreams:
            if up.host_id and (up.url, up.host_name) not in placed and self._hosts != {up.host_name}:
                raise self._refusal(f"choose the host of {up.url}", "an admin must apply its first rule")
        if rule.no_password and self._foreign_passwords(password_prefix(domain, "")):
            raise self._refusal(f"exempt {domain.host}{rule.path} from an admin's password")

    def may_drop(self, change: Change) -> bool:
        return isinstance(change.new, Domain) and self.is_own(change.host)

    def is_own(self, host: str) -> bool:
        return self._key.may_apply(host) and (host != CONSOLE_DOMAIN or host in self._key.domains)

    def _foreign_passwords(self, root: str) -> list[str]:
        """Return the prefixes in and around `root` whose passwords the key may not change."""
        prefixes = (it for it, previews in self._config.passwords if not previews and overlap(it, root))
        return [it for it in prefixes if not (is_folder_prefix(it) and self._may(Action.CHANGE_PASSWORD, it))]

    def _may(self, action: Action, name: str) -> bool:
        return not decide(self._holder, action, name, self._config)

    def _refusal(self, deed: str, remedy: str = "ask an admin to apply this change") -> NotAllowed:
        return NotAllowed(f"the access key {self._key.name} may not {deed}; {remedy}")


def _port_of(url: str) -> int | str:
    """Return the port of an upstream, or the URL of a socket."""
    return url if (upstream := parse_target(url)).scheme == UNIX else upstream.port


def _servers_of(rule: Rule) -> Iterator[str]:
    yield from (parse_target(it).url for it in rule.proxy)
    if rule.forward_auth:
        yield parse_login(rule.forward_auth)[0].url
