"""Says who can read a file, or reach a backend, by asking the matcher as a visitor would. There is no I/O.

Reviews, listings, doctor and the console all ask `Readers`, for the state before a change and the one after.
"""

from collections.abc import Collection, Iterator, Mapping
from functools import cached_property
from typing import NamedTuple

from dws.access.basic_auth import PASSWORD_FILES, Passwords, password_files_for, states_above
from dws.access.exposure import passwords_in
from dws.access.password_settings import passwords_for
from dws.access.site_rules import NO_RULES, FolderRules, Redirect, Rules
from dws.errors import IntegrityError, Refused
from dws.protocol.addresses import url_path
from dws.protocol.names import folders_above, site_of
from dws.protocol.releases import is_state, read_state
from dws.protocol.urls import is_reserved, is_rules_file, name_of
from dws.routing.actions import Action, File, Forward, Respond
from dws.routing.guards import Token
from dws.routing.matcher import Files, Find, Match, Visit, match
from dws.routing.rules import PAUSED
from dws.routing.table import Backend, RouteTable, compile_table
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import password_prefix
from dws.tenancy.records import Domain


class Way(NamedTuple):
    """What a visitor without credentials meets at one URL. The `host` of a gateway's own address is "".

    Attributes:
        guards: The sources of the guards that protect the URL, including a fixed refusal.
        withheld: Why the address withholds the URL's file, or "".
        is_private: True if the URL needs an access key.
    """

    host: str
    path: str
    action: Action
    guards: tuple[str, ...]
    withheld: str
    is_private: bool

    @property
    def is_open(self) -> bool:
        return not (self.guards or self.withheld or self.is_private)

    @property
    def is_of_file(self) -> bool:
        """True if the URL leads to its file, or would do so without its guards."""
        if isinstance(self.action, Forward | Redirect) or (
            type(self.action) is Respond and self.action.status < 400
        ):
            return bool(self.withheld)
        return bool(self.guards or self.withheld) or type(self.action) is File

    def __str__(self) -> str:
        return self.host + self.path if self.host else f"{self.path} at the gateway's own address"


class Readers:
    """Everything that decides who can read files at one time.

    Args:
        files: The content of the rule files that apply and of the release states, by page name. None stands
            for a file that cannot be read, and so blocks all its pages, as it does at a gateway.
        apps: The prefixes of the Python apps, which hide the pages below them.
        released: The sites, without a trailing slash, whose files in question are those of a release. The
            state of any other site hides its stored files while a release is active.
    """

    def __init__(
        self, config: ClusterConfig, files: Mapping[str, bytes | None] = {}, apps: Collection[str] = (),
        released: Collection[str] = (),
    ) -> None:  # fmt: skip
        self.config = config
        self._apps, self._released = list(map(Backend, apps)), released
        self._auth = {
            name: Passwords.closed("unreadable") if data is None else passwords_in(name, data)
            for name, data in files.items()
            if name.endswith(PASSWORD_FILES)
        }
        redirects = {name: data for name, data in files.items() if data and name.endswith("/_redirects")}
        self._rules = {name.rpartition("/")[0]: Rules.parse(data) for name, data in redirects.items()}
        hiding = (name for name, data in files.items() if is_state(name) and _hides_pages(data))
        self._hiding = {it for it in hiding if site_of(it) not in released}
        self._tables: dict[str, RouteTable] = {}

    def ways(self, name: str, *, is_named: bool = True) -> list[Way]:
        """Return the addresses that have a file, whether or not they let visitors read it.

        Args:
            is_named: False if the owner has not published the file on purpose. That matters if it is hidden.
        """
        if is_rules_file(name) or self.hiding_state(name):
            return []
        ways = (self.way(host, path, has_file=True, is_named=is_named) for host, path in self.addresses(name))
        return [it for it in ways if it.is_of_file]

    def is_open(self, name: str, *, is_named: bool = True) -> bool:
        """Return True if anyone can read a file at some address."""
        return any(it.is_open for it in self.ways(name, is_named=is_named))

    def guards(self, name: str) -> list[str]:
        """Return the sources of a file's guards at all addresses, even if its folder is private."""
        of_ways = (
            source for it in self.ways(name) if not (it.host and it.is_private) for source in it.guards
        )
        return list(dict.fromkeys((*self.passwords(name), *of_ways)))

    def passwords(self, name: str) -> list[str]:
        """Return the sources of the passwords that belong to a file's name, and so hold at every address."""
        found = () if is_rules_file(name) else passwords_for(self.config, name, self._auth)
        return [it.source for it in found]

    def hiding_state(self, name: str) -> str:
        """Return the state of the site whose active release hides a stored file, or ""."""
        return next(filter(self._hiding.__contains__, states_above(name) if self._hiding else ()), "")

    def way(
        self, host: str, path: str, method: str = "GET", *, has_file: bool = False, is_named: bool = True
    ) -> Way:
        """Return what a request without headers meets, once any maintenance has ended.

        Args:
            has_file: True if the file that the URL names exists. No other file does.
        """
        table = self.table(host)
        unmet, name = table.rules.unmet(method, host, lambda _: ()) | PAUSED, name_of(table.root + path)
        asking, answer = match(table, Visit(path, url_path(path), is_read=method == "GET", unmet=unmet)), None
        try:
            while True:
                question, answer = asking.send(answer), None
                if type(question) is Find:
                    answer = self._files(
                        question, name if has_file and name in question.names else "", is_named
                    )
        except StopIteration as end:
            found: Match = end.value
        is_private = any(type(it) is Token and not it.withheld for it in found.guards)
        return Way(host, path, found.action, found.protections, found.withheld, is_private)

    def table(self, host: str) -> RouteTable:
        """Return the route table of a host name, or for "" that of a gateway's own address."""
        if host not in self._tables:
            self._tables[host] = compile_table(self.config, host, self._apps)
        return self._tables[host]

    def addresses(self, name: str) -> Iterator[tuple[str, str]]:
        """Yield the host name and the path of each URL that stands for a page, or for a proxy's path."""
        if not is_reserved(name):
            yield "", name
        for folder in folders_above(name):
            for domain in self.domains_by_root.get(folder, ()):
                # An alias answers like its domain, unless a rule names a host.
                has_hosts = any("host" in it.match_headers for it in domain.rules)
                yield from (
                    (it, name[len(folder) - 1 :]) for it in domain.names if has_hosts or it == domain.host
                )

    @cached_property
    def domains_by_root(self) -> dict[str, list[Domain]]:
        """The domains with a folder or with proxies, by the prefix of the names that their URLs stand for."""
        found: dict[str, list[Domain]] = {}
        for domain in (it for it in self.config.domains.values() if it.prefix or it.is_for_proxies):
            found.setdefault(password_prefix(domain, ""), []).append(domain)
        return found

    def _files(self, question: Find, page: str, is_named: bool) -> Files:
        root, name = question.root, question.root + question.path
        sites = [it for it in self._released if name.startswith(f"{it}/")]
        site, rules = max((root, *sites), key=len), self._rules.get(root, NO_RULES)
        if site != root and site in self._rules:
            rules = FolderRules(rules, site[len(root) :], self._rules[site])
        auth = {it: self._auth[it] for it in password_files_for(name) if it in self._auth}
        return Files(question, site, rules, auth, page, bool(sites), is_named=is_named)


def lost_guard(before: Readers, after: Readers, name: str, new_name: str) -> str:
    """Return the source of a guard without which content would be left under its new name, or "".

    Content that nobody can read afterwards loses nothing, unless it loses a password: that would be missed
    when the folder is published. Another guard in the place of the old one is no loss.
    """
    if not (guards := before.guards(name)):
        return ""
    if after.is_open(new_name):
        return "" if before.is_open(name) else guards[0]
    return guards[0] if before.passwords(name) and not after.guards(new_name) else ""


def _hides_pages(state: bytes | None) -> bool:
    try:
        return state is None or read_state(state).hides_pages
    except (IntegrityError, Refused):
        return True
