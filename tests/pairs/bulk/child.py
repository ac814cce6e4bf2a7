"""A program that makes a bulk change in small batches, and asks its parent for permission before each write.

    python -P tests/pairs/bulk/child.py OWNED_S RENEW_S PROGRAM ARGUMENT...

It prints each `Event` to stdout, and takes a line on stdin as the permission. Other output goes to stderr.
"""

import sys
import threading
from collections.abc import Callable
from enum import StrEnum
from functools import wraps

import click

from dws import cli
from dws.backup.base import buffers
from dws.bulk import claim, edits, mirror
from dws.bulk.removal.plan import Target
from dws.bulk.removal.stages import carry_out, survey
from dws.cli import prompts
from dws.cli.session import Session
from dws.protocol.names import BULK_CHANGES
from dws.sdk import batching
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client, _blocking, calls_of
from dws.sdk.transport.thread_runner import complete
from dws.sdk.version_calls import VersionCalls

BATCH_PAGES = 3
#: Writes take turns, so that none is under way while the parent examines the cluster.
_TURN = threading.Lock()


class Event(StrEnum):
    WRITE = "write"
    #: The last write, which removes the record of the change.
    RECORD_REMOVAL = "record removal"
    CLAIM_LOST = "claim lost"


def report(event: Event) -> None:
    sys.__stdout__.write(f"{event}\n")
    sys.__stdout__.flush()


def paced(write: Callable) -> Callable:
    @wraps(write)  # `Client` checks its arguments against this signature
    async def call(client: ClientCalls, pages, *arguments, **options):
        is_record = any(str(name).startswith(BULK_CHANGES) for name in pages)
        if not pages or (is_record and write.__name__ == "put"):
            return await write(client, pages, *arguments, **options)
        with _TURN:
            report(Event.RECORD_REMOVAL if is_record else Event.WRITE)
            sys.stdin.readline()
            return await write(client, pages, *arguments, **options)

    return call


async def renew_and_report(self: claim.Claim, renew: Callable = claim.Claim._renew) -> None:
    await renew(self)
    if self._is_lost and self._is_held:
        report(Event.CLAIM_LOST)


def patch(owner: object, **values: object) -> None:
    for name, value in values.items():
        assert hasattr(owner, name), f"{owner} no longer has {name}"
        setattr(owner, name, value)


def call_fsspec(method: str, *paths: str) -> None:
    import fsspec

    from dws.filesystem import os_errors

    patch(os_errors, _BUSY_MAX_S=0)
    getattr(fsspec.filesystem("dws"), method)(*paths, recursive=True)


def remove_site(site: str) -> None:
    """Make the same calls as the console. No command removes a site."""
    with Session().client() as client:
        plan = complete(survey(calls_of(client), Target.of_site(site)))
        complete(carry_out(calls_of(client), plan, plan.fingerprint))


PROGRAMS = {"dws": lambda *arguments: cli.main(arguments), "fsspec": call_fsspec, "remove-site": remove_site}


def main(owned_s: str, renew_s: str, program: str, *arguments: str) -> None:
    patch(sys, stdout=sys.stderr, argv=[program, *arguments])
    patch(prompts, has_terminal=lambda: True)
    patch(click, confirm=lambda *_, **__: True)
    patch(claim, OWNED_S=float(owned_s), _RENEW_S=float(renew_s))
    patch(claim.Claim, _renew=renew_and_report)
    for module in (buffers, edits, mirror):
        patch(module, BATCH_MAX_PAGES=BATCH_PAGES)
    patch(batching, FETCH_MAX_PAGES=BATCH_PAGES)
    patch(ClientCalls, **{it: paced(getattr(ClientCalls, it)) for it in ("put", "remove", "_store_files")})
    patch(VersionCalls, revise=paced(VersionCalls.revise))
    patch(Client, put=_blocking(ClientCalls.put), remove=_blocking(ClientCalls.remove))
    PROGRAMS[program](*arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
