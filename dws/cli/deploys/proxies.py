"""The `dws proxy` commands, which put HTTP servers behind a domain."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, TypedDict, Unpack

import click

from dws.access.password_settings import setting_for
from dws.cli import output, prompts, times
from dws.cli.help_layout import examples, grouped
from dws.cli.local_path import LocalPath
from dws.cli.session import Session, client_command, json_option, pass_session, setting_options, stacked
from dws.cli.tenancy.certificates import certificate_option, wait_for_hosts
from dws.config.proxy_calls import read_error_page
from dws.primitives.units import is_off
from dws.protocol.limits import PROXY_TIMEOUT_S
from dws.protocol.messages import UNKNOWN, UP
from dws.routing.proxies import actions_of
from dws.routing.readers import Readers
from dws.sdk.client import Client
from dws.sdk.publication import served_files
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import password_prefix, shown_prefix
from dws.tenancy.proxies import TIMEOUT_MAX_S, describe_options
from dws.tenancy.proxy_health import ProxyInfo
from dws.tenancy.records import Domain, Proxy, view_of


class _Options(TypedDict):
    """The options that `add` and `set` share. None stands for an option that was not given."""

    on: tuple[str, ...]
    health: str | None
    health_body: str | None
    timeout: float | None
    strip_prefix: bool | None
    compress: bool | None
    max_body: int | None
    request_header: tuple[str, ...]
    remove_request_header: tuple[str, ...]
    response_header: tuple[str, ...]
    remove_response_header: tuple[str, ...]
    error_page: Path | None
    verify_tls: bool | None
    tls_name: str | None
    hash_by: str | None


def _body_limit(text: str) -> int:
    return 0 if is_off(text) else times.size(text)


def _unless_off(text: str) -> str:
    return "" if is_off(text) else text


_GROUPS: Final = {
    "Headers": "--request-header --remove-request-header --response-header --remove-response-header"
    " --forget-header",
    "Connection": "--profile --gateway --balancer --key --keys --place",
}
# Here, --timeout is the proxy's. That of the client can precede the command.
_options = stacked(
    click.option(
        "--on", metavar="HOST", multiple=True,
        help="The host that runs the upstreams, for an address such as localhost. Repeatable.",
    ),
    click.option(
        "--health", metavar="PATH|off", type=_unless_off,
        help="Request PATH every 5 s, and avoid an upstream that fails.",
    ),
    click.option(
        "--health-body", metavar="TEXT",
        help="Also avoid an upstream whose response lacks these whole words. '' accepts any response.",
    ),
    click.option(
        "--hash-by", metavar="SOURCE|off", type=_unless_off,
        help="Keep each visitor at one upstream or group, by cookie:NAME, header:NAME, query:NAME or ip.",
    ),
    click.option(
        "--timeout", metavar="TIME", type=times.seconds_up_to(TIMEOUT_MAX_S, "7 days"),
        help="How long an upstream may take to start its response.  [default 1h]",
    ),
    click.option(
        "--strip-prefix/--no-strip-prefix", default=None, help="Remove the proxy's path from each URL."
    ),
    click.option("--compress/--no-compress", default=None, help="Compress text.  [default on]"),
    click.option("--max-body", metavar="SIZE|off", type=_body_limit, help="Refuse larger request bodies."),
    click.option("--request-header", metavar="'NAME: VALUE'", multiple=True, help="Set a request header."),
    click.option("--remove-request-header", metavar="NAME", multiple=True, help="Remove a request header."),
    click.option("--response-header", metavar="'NAME: VALUE'", multiple=True, help="Set a response header."),
    click.option("--remove-response-header", metavar="NAME", multiple=True, help="Remove a response header."),
    click.option(
        "--error-page", metavar="FILE", type=LocalPath(exists=True, dir_okay=False, path_type=Path),
        help="The HTML page that visitors get when no upstream answers.",
    ),
    click.option(
        "--verify-tls/--no-verify-tls", default=None,
        help="Check the certificate of an https:// upstream.  [default on]",
    ),
    click.option(
        "--tls-name", metavar="NAME", type=_unless_off,
        help="The name in the certificate of an https:// upstream, or 'off' for that of its address.",
    ),
    json_option, setting_options("balancer", "place", "key", "keys", "profile", "gateway"), pass_session,
)  # fmt: skip


@examples("""
  dws proxy add git.example.org localhost:3000
  dws proxy ls
""")
@click.group()
def proxy() -> None:
    """Put web applications behind domains, balanced and health-checked.

    A proxy's NAME is a domain, or a domain with a path. These commands also know the proxies in a domain's
    rules. Changes need the admin key, if the cluster has keys.
    """


@examples("""
  dws proxy add git.example.org localhost:3000
  dws proxy add shop.example.org/api unix:/run/api.sock --strip-prefix
  dws proxy add app.example.org 10.0.0.7:8000 10.0.0.8:8000 --health /health
""")
@proxy.command(cls=grouped("--on --health --strip-prefix", _GROUPS))
@click.argument("name")
@click.argument("upstreams", metavar="UPSTREAM...", nargs=-1, required=True)
@certificate_option
@prompts.allow_public_option
@_options
def add(
    session: Session, /, name: str, upstreams: tuple[str, ...], allow_public: bool, certificate: str | None,
    **given: Unpack[_Options],
) -> None:  # fmt: skip
    """Pass the requests for a domain, or for a path of it, to HTTP servers.

    An UPSTREAM is a URL, HOST:PORT, :PORT, a container's name or unix:PATH, and may start with GROUP=.
    Several upstreams take turns. The command adds the domain if it is new, and says what each one answered.
    """
    # Imported late, because the other proxy commands need none of it.
    from dws.cli.deploys.site_urls import SiteUrls

    with session.client() as client:
        info = prompts.asking(client.add_proxy, may_ask=not session.json)(
            name, upstreams, on=given["on"], health_path=given["health"] or "",
            timeout_s=given["timeout"] or PROXY_TIMEOUT_S, strip_prefix=bool(given["strip_prefix"]),
            compress=given["compress"] is not False, body_max_bytes=given["max_body"] or 0,
            request_headers=_rules(given["request_header"], given["remove_request_header"]),
            response_headers=_rules(given["response_header"], given["remove_response_header"]),
            verify_tls=given["verify_tls"] is not False, error_page=_html(given["error_page"]) or b"",
            tls_name=given["tls_name"] or "", default_host=_own_host(session), allow_public=allow_public,
            health_body=given["health_body"] or "", certificate=certificate or "",
            hash_by=given["hash_by"] or "",
        )  # fmt: skip
        _report(info)
        _report_surroundings(client, config := client.internal.config(), info.proxy)
        wait_for_hosts(client, [info.proxy.host])
    chosen = config.domains.get(info.proxy.host, Domain("")).certificate
    urls = SiteUrls(session, info.proxy.path, [Domain(info.proxy.host, certificate=chosen)])
    if session.json:
        output.emit_json(info.document | {"urls": urls.live()})
    else:
        output.data_lines(urls.live())
        if advice := urls.port_advice():
            output.say(output.printable(advice))


@examples("""
  dws proxy set git.example.org localhost:3001
  dws proxy set app.example.org --add 10.0.0.9:8000 --remove 10.0.0.7:8000
  dws proxy set git.example.org --max-body 2GiB --health off
""")
@proxy.command(
    "set",
    cls=grouped("--add --remove --on --health", _GROUPS),
)
@click.argument("name")
@click.argument("upstreams", metavar="[UPSTREAM]...", nargs=-1)
@click.option("--add", "added", metavar="UPSTREAM", multiple=True, help="Add an upstream. Repeatable.")
@click.option("--remove", metavar="UPSTREAM", multiple=True, help="Remove an upstream. Repeatable.")
@click.option("--forget-header", metavar="NAME", multiple=True, help="Stop setting or removing a header.")
@click.option("--no-error-page", is_flag=True, help="Use the default error page again.")
@prompts.allow_public_option
@_options
def set_(
    session: Session, /, name: str, upstreams: tuple[str, ...], added: tuple[str, ...],
    remove: tuple[str, ...], forget_header: tuple[str, ...], no_error_page: bool, allow_public: bool,
    **given: Unpack[_Options],
) -> None:  # fmt: skip
    """Change a proxy. The settings that you leave out stay as they are.

    UPSTREAM replaces all upstreams, on the proxy's present hosts unless you pass --on. Without any upstream,
    --on moves the existing ones to other hosts.
    """
    is_given = any(value not in (None, ()) for value in given.values())
    if not (is_given or upstreams or added or remove or forget_header or no_error_page):
        raise click.UsageError("nothing to change: give upstreams or an option")
    if no_error_page and given["error_page"]:
        raise click.UsageError("pass either --error-page or --no-error-page")
    with session.client() as client:
        info = prompts.asking(client.set_proxy, may_ask=not session.json)(
            name, upstreams or None, add=added, remove=remove, on=given["on"], health_path=given["health"],
            timeout_s=given["timeout"], strip_prefix=given["strip_prefix"], compress=given["compress"],
            body_max_bytes=given["max_body"], verify_tls=given["verify_tls"], forget_headers=forget_header,
            request_headers=_rules(given["request_header"], given["remove_request_header"]),
            response_headers=_rules(given["response_header"], given["remove_response_header"]),
            error_page=b"" if no_error_page else _html(given["error_page"]), tls_name=given["tls_name"],
            health_body=given["health_body"], default_host=_own_host(session), hash_by=given["hash_by"],
            allow_public=allow_public,
        )  # fmt: skip
    session.print_json(info.document)
    _report(info)


@proxy.command(epilog="\b\nExamples:\n  dws proxy move dws-1 dws-4\n")
@click.argument("old_host")
@click.argument("new_host")
@client_command
def move(session: Session, /, old_host: str, new_host: str) -> None:
    """Assign all upstreams of one host to another host.

    Start the applications on NEW_HOST first. OLD_HOST may be down, or removed already.
    """
    with session.client() as client:
        infos = client.move_proxies(old_host, new_host)
    if session.json:
        output.emit_json_list(it.document for it in infos)
    for info in infos:
        _report(info)


@proxy.command(epilog="\b\nExamples:\n  dws proxy ls\n")
@client_command
def ls(session: Session, /) -> None:
    """List the proxies with their upstreams, health and traffic."""
    with session.client() as client:
        infos = client.proxies()
    if session.json:
        output.emit_json_list(it.document for it in infos)
    elif infos:
        output.data(proxy_table(infos))
        output.data_lines(output.printable(line) for info in infos for line in _details(info))
    else:
        output.say("there are no proxies; add one with `dws proxy add NAME UPSTREAM`")


@proxy.command(epilog="\b\nExamples:\n  dws proxy rm git.example.org\n")
@click.argument("name")
@prompts.allow_public_option
@client_command
def rm(session: Session, /, name: str, allow_public: bool) -> None:
    """Remove a proxy. A domain that serves no folder is removed with its last proxy."""
    with session.client() as client:
        removed = prompts.asking(client.remove_proxy, may_ask=not session.json)(
            name, allow_public=allow_public
        )
        config = client.internal.config()
    domain = config.domains.get(removed.host)
    session.print_json(view_of(removed))
    output.say(output.printable(f"removed the proxy {removed.name}{'' if domain else ' and its domain'}"))
    if domain and domain.prefix and not actions_of(config, domain):
        output.say(output.printable(f"that path belongs to the site {domain.prefix} again"))


def proxy_table(infos: Iterable[ProxyInfo]) -> str:
    """Return a table with one row for each upstream."""

    def rows(info: ProxyInfo) -> Iterator[list[str]]:
        first = [info.name, info.state, f"{info.requests:,}", output.bytes_text(info.sent_bytes)]
        for number, it in enumerate(info.upstreams):
            yield [*([""] * len(first) if number else first), f"{it.upstream.label} ({it.state})"]

    headings = ["proxy", "state", ">requests", ">sent", "upstreams"]
    return output.table(headings, [row for info in infos for row in rows(info)])


def _details(info: ProxyInfo) -> Iterator[str]:
    if options := describe_options(info.proxy):
        yield f"{info.name}: {', '.join(options)}"
    for it in info.upstreams:
        if it.state != UP and it.text:
            yield f"{info.name}: {it.upstream.label} is {it.state}: {it.text}"


def _report(info: ProxyInfo) -> None:
    """Say what the gateways found when they tried the upstreams."""
    settings = ", ".join([output.counted(len(info.upstreams), "upstream"), *describe_options(info.proxy)])
    output.say(output.printable(f"the proxy {info.name}: {settings}"))
    for it in info.upstreams:
        found = output.printable(f"{it.upstream.label} is {it.state}" + (f": {it.text}" if it.text else ""))
        if it.state == UP:
            output.say(found)
        elif it.state == UNKNOWN:
            output.warn(output.printable(f"no gateway has tried {it.upstream.label} yet; see `dws status`"))
        else:
            output.warn(found)
    if info.is_down:
        output.say("visitors get an error page until an upstream answers; the gateways keep trying")
    for notice in info.notices:
        output.say(output.printable(notice))


def _report_surroundings(client: Client, config: ClusterConfig, added: Proxy) -> None:
    """Say which password applies to a new proxy, and which stored files it hides."""
    if (domain := config.domains.get(added.host)) is None:
        return
    prefix = password_prefix(domain, added.path)
    if (setting := setting_for(config, prefix)) and Readers(config).way(domain.host, f"{added.path}/").guards:
        output.say(output.printable(f"visitors need a password of {shown_prefix(setting.prefix)}"))
    if domain.prefix and not added.path:
        output.say(output.printable(f"the files in {prefix} are served first, and the proxy gets the rest"))
    elif domain.prefix and (names := client.internal.run(served_files, prefix).files):
        output.warn(output.printable(f"the proxy hides the stored files in {prefix}, such as {min(names)}"))


def _own_host(session: Session) -> str:
    """Return the name of the host on which the command runs, or "" on any other computer."""
    if session.gateway or (directory := session.host_of_keys) is None:
        return ""
    return host.name if (host := directory.own_host()) else ""


def _rules(lines: Iterable[str], removed: Iterable[str]) -> dict[str, str | None]:
    """Return header rules from the options. No error quotes a line, whose value may be a secret."""
    rules: dict[str, str | None] = dict.fromkeys(name.strip().lower() for name in removed)
    for name, colon, value in (line.partition(":") for line in lines):
        if not colon:
            raise click.UsageError("write a header with a colon, and in quotes: 'Name: value'")
        if name.strip().lower() in rules:
            raise click.UsageError("a header is named twice; give it one rule, with commas between values")
        rules[name.strip().lower()] = value
    return rules


def _html(file: Path | None) -> bytes | None:
    return None if file is None else read_error_page(file)
