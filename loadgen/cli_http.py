"""What `run --http URL` is about: the pages of a cluster behind a gateway, or any HTTP server.

What lives here: telling the two apart by the flags that were given, and by the answer. What must not: either
load (runner).
"""

from typing import Final

import click
from click.core import ParameterSource

from loadgen import runner
from loadgen.plan import PlanError, file_of

#: Flags of requests to any server, and those that say where pages come from, by their parameter.
_OF_REQUESTS: Final = {"listed": "--requests", "method": "--method", "headers": "--header", "body": "--body"}
_OF_PAGES: Final = {"names": "--names", "directory": "--from", "balancer": "--balancer"}


def is_any_server(context: click.Context, url: str, timeout_s: float) -> bool:
    """Whether to ask for the URL as it stands. PlanError if flags say both, RunError if nobody answers."""
    requests, pages = _given(context, _OF_REQUESTS), _given(context, _OF_PAGES)
    request, choice = context.params["request"], context.params["choice"]
    if request != "download":
        pages.append(f"--request {request}")
    if file_of(choice):
        pages.append(f"--choice {choice}")
    if requests and not url:
        raise PlanError(f"{requests[0]} is for HTTP servers: name one by --http URL")
    if "?" in url:
        requests.append("a URL with a query")
    if requests and pages:
        raise PlanError(f"{requests[0]} is for any HTTP server, {pages[0]} for pages: only one is possible")
    if requests or pages or not url:
        return bool(requests)
    if runner.leads_to_cluster(url, timeout_s):
        return False
    for flag, is_given in (
        (f"--choice {choice}", choice != "uniform"),
        ("--files", context.params["files"] > 1 and _given(context, {"files": ""})),
        ("--record-trace", context.params["record"]),
    ):
        if is_given:
            raise PlanError(
                f"{flag} is for pages, and no dws gateway answers at {url}: say which pages by --names FILE, "
                "or --balancer, which lists them"
            )
    return True


def _given(context: click.Context, flags: dict[str, str]) -> list[str]:
    return [
        flag
        for name, flag in flags.items()
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    ]
