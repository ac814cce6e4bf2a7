"""The `dws node` commands: drain, pause, resume and forget.

All four apply to web servers. Apps can also be drained and resumed, and balancers can be forgotten. The
balancer performs a drain and decides when a node is safe to stop, so a drain continues if the command exits.
"""

import json
import time
from collections.abc import Callable
from typing import Final

import click

from dws.cli import exits, output
from dws.cli.session import Session, client_options, json_option, pass_session
from dws.cli.times import seconds_up_to
from dws.client.apps import apps_of
from dws.client.diagnosis import is_emptied
from dws.errors import Refused, TimedOut, Unreachable
from dws.messages import DEAD, ClusterStatus, Maintained, ServerStatus, to_plain

_EVERY_S: Final = 0.5
_PAUSE_MAX_S: Final = 86_400
#: After the balancer starts, all running apps register with it within this time.
_APPS_HEARD_S: Final = 5.0

_number_option = click.option(
    "--number", type=click.IntRange(1, 65_535), default=None, metavar="N",
    help="Which of several servers of that name; `dws status --json` tells their numbers.",
)  # fmt: skip


@click.group(
    epilog="""\b
Examples:
  dws node drain web-3        empty it, then it is safe to stop
  dws node drain shop         an app: it ends what it has, and gets no new requests
  dws node pause web-3        reboot it: nothing is copied elsewhere meanwhile
  dws node resume web-3       keep it after all, or end the pause
  dws node forget web-3       it will not come back
"""
)
def node() -> None:
    """Drain, pause, resume or remove a node."""


@node.command(
    epilog="""\b
Examples:
  dws node drain web-3              wait until it is safe to stop
  dws node drain shop               an app, by the name that `dws status` shows
  dws node drain web-3 --no-wait    only begin
  dws node drain web-3 --json       a line of JSON each half second
"""
)
@click.argument("name")
@click.option("--no-wait", is_flag=True, help="Return as soon as the drain has begun.")
@_number_option
@json_option
@client_options
@pass_session
def drain(session: Session, /, name: str, no_wait: bool, number: int | None) -> int:
    """Drain a web server or app, and wait until it is safe to stop.

    A draining server keeps serving its pages while they are copied to other servers, and gets no new pages. A
    draining app gets no new requests, and is safe to stop once it has finished the current ones.

    Ctrl-C stops waiting, but the drain continues. Run the command again to keep waiting, or `dws node resume`
    to cancel the drain. The exit code is 1 if the server or app dies before the drain is complete.
    """
    with session.client() as client:
        begun = client.drain(name, number or 0)
        if no_wait:
            _tell(session, begun, f"{begun.name} is being drained; `dws status` shows what is left")
            return exits.OK
        try:
            # Only web servers have a number.
            return (_Drain if begun.number else _AppDrain)(session, begun).wait(client.status)
        except KeyboardInterrupt:
            output.say(f"the drain of {begun.name} goes on; `dws node resume {begun.name}` takes it back")
            raise


class _Drain:
    """Polls the balancer and shows the progress of a web server's drain until it is complete."""

    def __init__(self, session: Session, begun: Maintained) -> None:
        self._session = session
        self._begun = begun
        self._line = output.StatusLine()

    def wait(self, status: Callable[[], ClusterStatus]) -> int:
        while True:
            try:
                told = status()
            except (Unreachable, TimedOut) as error:
                # The drain continues after a balancer restart.
                self._line.show(f"still trying: {error}")
                continue
            if self._is_over(told):
                return exits.OK
            time.sleep(_EVERY_S)

    def _is_over(self, told: ClusterStatus) -> bool:
        """Show the progress, and return True if the drain is complete. Raise Refused if it cannot be."""
        server = next((each for each in told.servers if each.number == self._begun.number), None)
        if server is None or not server.draining:
            raise Refused(f"the drain of {self._begun.name} was taken back, or it was forgotten")
        self._show(told, server)
        if server.state == DEAD:
            raise Refused(_dead(server))
        if not is_emptied(server):
            return False
        self._end(
            f"{server.name} is safe to stop: all it holds is on other servers. Then"
            f" `dws node forget {server.name}` if it is not to come back"
        )
        return True

    def _show(self, told: ClusterStatus, server: ServerStatus) -> None:
        if self._session.json:
            left = {"server": server.name, "to_move": server.to_move, "to_move_bytes": server.to_move_bytes}
            output.data(json.dumps(left | {"state": server.state, "repair": to_plain(told.repair)}))
            return
        line = (
            f"{server.name}: {output.pages_text(server.to_move)}, {output.bytes_text(server.to_move_bytes)}"
        )
        line += f" left to move, {output.bytes_text(int(told.repair.bytes_s))}/s"
        if told.repair.text:
            line += f" ({told.repair.text})"
        self._line.show(line)

    def _end(self, text: str) -> None:
        if not self._session.json:
            self._line.clear()
            output.data(text)


class _AppDrain(_Drain):
    """Polls the balancer until a draining app has finished all its requests."""

    def _is_over(self, told: ClusterStatus) -> bool:
        name = output.printable(self._begun.name)
        apps = [each for each in apps_of(told.apps) if each.name == self._begun.name and each.live]
        if not apps and told.uptime_s < _APPS_HEARD_S:
            return False
        if not apps:
            raise Refused(f"no process of {name} is alive any more")
        if not all(each.draining for each in apps):
            raise Refused(f"the drain of {name} was taken back")
        busy = sum(each.busy for each in apps)
        if self._session.json:
            output.data(json.dumps({"app": self._begun.name, "busy": busy}))
        else:
            self._line.show(f"{name}: {output.counted(busy, 'request')} left")
        if not all(each.is_emptied for each in apps):
            return False
        self._end(f"{name} is safe to stop: it has answered all its requests, and gets no new ones")
        return True


def _dead(server: ServerStatus) -> str:
    if server.to_move:
        return f"{server.name} died, with {server.to_move:,} pages that were not moved; start it again"
    if not is_emptied(server):
        return f"{server.name} is dead, and what it holds was not known yet; start it again"
    return f"{server.name} is dead; all it held is on other servers"


@node.command(
    epilog="""\b
Examples:
  dws node pause web-3               ten minutes for a reboot
  dws node pause web-3 --for 2h      new memory
  dws node resume web-3              it is back for good
"""
)
@click.argument("name")
@click.option(
    "--for",
    "for_s",
    callback=seconds_up_to(_PAUSE_MAX_S, "24h"),
    default="10m",
    show_default=True,
    metavar="TIME",
    help="As 90s, 10m or 2h, up to a day.",
)
@_number_option
@json_option
@client_options
@pass_session
def pause(session: Session, /, name: str, for_s: float, number: int | None) -> None:
    """Let a web server go offline without re-replicating its pages.

    Use this for a reboot. Reads switch to the other copies immediately, and the server's pages have one copy
    fewer until it is back. The pause ends when its time is up, on `dws node resume`, or when the balancer
    restarts.
    """
    with session.client() as client:
        told = client.pause(name, number or 0, for_s=for_s)
    _tell(session, told, f"{told.name} may be away for {output.duration_text(told.paused_s)}")


@node.command(epilog="\b\nExamples:\n  dws node resume web-3\n")
@click.argument("name")
@_number_option
@json_option
@client_options
@pass_session
def resume(session: Session, /, name: str, number: int | None) -> None:
    """Cancel a drain or a pause.

    A web server gets new pages again, and its copies count as replicas again. An app gets requests again.
    """
    with session.client() as client:
        told = client.resume(name, number or 0)
    _tell(session, told, f"{told.name} is {told.state}, and not drained")


@node.command(
    epilog="""\b
Examples:
  dws node forget web-3
  dws node forget web-3 --force     though a page's last copy may lie there
  dws node forget balancer-2        one of several balancers, whose host was replaced
"""
)
@click.argument("name")
@click.option("--force", is_flag=True, help="Though pages have no live copy, and it may have one.")
@_number_option
@json_option
@client_options
@pass_session
def forget(session: Session, /, name: str, force: bool, number: int | None) -> None:
    """Remove a dead web server or an offline balancer from the cluster.

    If a forgotten web server comes back, it joins as a new server with the pages that it has. A forgotten
    balancer rejoins as a follower. If a balancer has the same name as a web server, specify it by its
    address.
    """
    with session.client() as client:
        told = client.forget(name, number or 0, force=force)
    _tell(session, told, f"{told.name} is forgotten")


def _tell(session: Session, told: Maintained, text: str) -> None:
    if session.json:
        output.emit_json(to_plain(told))
    else:
        output.data(text)
