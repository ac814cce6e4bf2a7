"""What `run --http URL` is about: the pages of a cluster behind a gateway, or any HTTP server.

What lives here: telling the two apart by the flags that were given, and by the answer. What must not: either
load (runner).
"""

from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from loadgen import runner
from loadgen.credentials import split_credentials
from loadgen.http_access import Access
from loadgen.http_requests import whole_url
from loadgen.plan import PlanError, file_of

#: Flags of requests to any server, and those that say where pages come from, by their parameter.
_OF_REQUESTS: Final = {
    "listed": "--requests",
    "method": "--method",
    "headers": "--header",
    "body": "--body",
    "data": "--data",
    "expect": "--expect",
}
_OF_PAGES: Final = {"names": "--names", "directory": "--from", "balancer": "--balancer"}


def url_and_access(typed: str, cacert: Path | None, *, insecure: bool) -> tuple[str, Access]:
    """The URL without its credentials, empty if none was typed, and what it takes to be served there."""
    url, authorization = split_credentials(typed.strip())
    if not url and (typed or cacert or insecure):
        raise PlanError("credentials, -k and --cacert apply only to HTTP servers; give the server's URL")
    access = Access(authorization, str(cacert or ""), insecure)
    if cacert:
        access.tls()  # a wrong file is told now, not by each client process
    return url and whole_url(url), access


def is_any_server(context: click.Context, url: str, timeout_s: float, access: Access | None = None) -> bool:
    """Whether to ask for the URL as it stands. PlanError if flags say both, RunError if nobody answers."""
    requests, pages = _given(context, _OF_REQUESTS), _given(context, _OF_PAGES)
    request, choice = context.params["request"], context.params["choice"]
    if request != "download":
        pages.append(f"--request {request}")
    if file_of(choice):
        pages.append(f"--choice {choice}")
    if requests and not url:
        raise PlanError(f"{requests[0]} applies only to HTTP servers; give the server's URL with --http URL")
    if "?" in url:
        requests.append("a URL with a query")
    if requests and pages:
        raise PlanError(
            f"{requests[0]} (for plain HTTP requests) cannot be combined with {pages[0]} (for dws pages)"
        )
    if requests or pages or not url:
        return bool(requests)
    may_be_gateway = bool(context.params["http"])
    if may_be_gateway and runner.leads_to_cluster(url, timeout_s, access or Access()):
        return False
    why = f"no dws gateway responds at {url}" if may_be_gateway else f"{url} is requested exactly as given"
    for flag, is_given in (
        (f"--choice {choice}", choice != "uniform"),
        ("--files", context.params["files"] > 1 and _given(context, {"files": ""})),
        ("--record-trace", context.params["record"]),
    ):
        if is_given:
            raise PlanError(
                f"{flag} needs a list of pages, but {why}; list the pages with --names FILE, or get them "
                "from the cluster with --balancer"
            )
    return True


def _given(context: click.Context, flags: dict[str, str]) -> list[str]:
    return [
        flag
        for name, flag in flags.items()
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    ]
