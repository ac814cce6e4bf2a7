"""The commands for maintenance: `dws node drain`, `pause`, `resume` and `forget`, and `dws rebalance`.

All apply to web servers. Apps can also be drained and resumed, and balancers and front ends can be forgotten.
The balancer performs a drain or a rebalance, so either continues if the command exits. A restarted balancer
forgets a rebalance, so a waiting command starts it again.
"""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import click

from dws.cli import exits, output
from dws.cli.help_layout import examples
from dws.cli.history_text import command_text
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.cli.times import seconds_up_to
from dws.doctor.rules.app_summary import summarize_apps
from dws.errors import Refused, TimedOut, Unreachable
from dws.protocol.capacity import is_emptied
from dws.protocol.messages import (
    AWAY,
    CONTESTED,
    DEAD,
    ClusterStatus,
    Maintained,
    RebalanceStatus,
    ServerStatus,
    to_plain,
)

if TYPE_CHECKING:
    from dws.sdk.client import Client

_POLL_INTERVAL_S: Final = 0.5
_PAUSE_MAX_S: Final = 86_400
#: After the balancer starts, all running apps register with it within this time.
_APPS_HEARD_S: Final = 5.0
#: A drain stops waiting if the other servers lack space for this long. Garbage is deleted sooner.
_NO_SPACE_S: Final = 120.0

_number_option = click.option(
    "--number", type=click.IntRange(1, 65_535), default=None, metavar="N",
    help="Server number, if several servers have the same name. See `dws status --json`.",
)  # fmt: skip


fewer_copies_option = click.option(
    "--fewer-copies", is_flag=True, help="Accept fewer copies of files that have more than servers remain."
)


@examples("""
  dws node drain web-3        move its files to other servers, so that it can be stopped
  dws node drain shop         let an app finish its requests, and send it no new ones
  dws node pause web-3        allow a reboot without re-replicating its files
  dws node resume web-3       cancel a drain or a pause
  dws node forget web-3       remove a dead server from the cluster
""")
@click.group()
def node() -> None:
    """Drain, pause, resume or remove a node."""


@examples("""
  dws node drain web-3              wait until it is safe to stop
  dws node drain shop               drain an app, using its name from `dws status`
  dws node drain web-3 --no-wait    start the drain and return
  dws node drain web-3 --json       print progress as a JSON line every half second
""")
@node.command()
@click.argument("name")
@click.option("--no-wait", is_flag=True, help="Return as soon as the drain has started.")
@fewer_copies_option
@_number_option
@client_command
def drain(session: Session, /, name: str, no_wait: bool, fewer_copies: bool, number: int | None) -> int:
    """Drain a web server or app, and wait until it is safe to stop.

    A draining server keeps serving its files while they are copied to other servers, and gets no new files. A
    draining app gets no new requests, and is safe to stop once it has finished the current ones.

    Ctrl-C stops waiting, but the drain continues. Run the command again to keep waiting, or `dws node resume`
    to cancel the drain. The exit code is 1 if the server or app dies, or the other servers run out of space.
    """
    with session.client() as client:
        target = client.drain(name, number or 0, fewer_copies=fewer_copies)
        if no_wait:
            text = f"{target.name} is draining; run `dws status` to see the progress"
            session.print_result(to_plain(target), text)
            return exits.OK
        try:
            with ProgressBar(f"drain {target.name}") as bar:
                # Only web servers have a number.
                return (_Drain if target.number else _AppDrain)(session, target, bar).wait(client.status)
        except KeyboardInterrupt:
            resume = command_text(session, "node", "resume", target.name)
            output.say(f"{target.name} is still draining; cancel with `{resume}`")
            raise


class _Drain:
    """Polls the balancer and shows the progress of a web server's drain until it is complete."""

    def __init__(self, session: Session, target: Maintained, bar: ProgressBar) -> None:
        self._session = session
        self._target = target
        self._bar = bar
        self._to_move_max = 0
        self._copied_count, self._copied_at = 0, time.monotonic()

    def wait(self, status: Callable[[], ClusterStatus]) -> int:
        while True:
            try:
                reply = status()
            except (Unreachable, TimedOut) as error:
                # The drain continues after a balancer restart.
                self._bar.report(f"still trying: {error}")
                continue
            if self._is_complete(reply):
                return exits.OK
            time.sleep(_POLL_INTERVAL_S)

    def _is_complete(self, reply: ClusterStatus) -> bool:
        """Show the progress, and return True if the drain is complete. Raise Refused if it cannot be."""
        server = next((each for each in reply.servers if each.number == self._target.number), None)
        if server is None or not server.draining:
            raise Refused(f"the drain of {self._target.name} was cancelled, or the server was forgotten")
        self._show(reply, server)
        if server.state == DEAD:
            raise Refused(_death_message(server))
        if not is_emptied(server):
            if reply.repair.copied != self._copied_count:
                self._copied_count, self._copied_at = reply.repair.copied, time.monotonic()
            elif reply.repair.lacks_space and time.monotonic() - self._copied_at > _NO_SPACE_S:
                raise Refused(f"{reply.repair.text}. {server.name} keeps draining once you add or free space")
            return False
        self._end(
            f"{server.name} is safe to stop: all its files are on other servers. To remove it permanently,"
            f" stop it and run `{command_text(self._session, 'node', 'forget', server.name)}`"
        )
        return True

    def _show(self, reply: ClusterStatus, server: ServerStatus) -> None:
        if self._session.json:
            left = {"server": server.name, "to_move": server.to_move, "to_move_bytes": server.to_move_bytes}
            output.emit_json_line(left | {"state": server.state, "repair": to_plain(reply.repair)})
            return
        line = (
            f"{server.name}: {output.pages_text(server.to_move)}, {output.bytes_text(server.to_move_bytes)}"
        )
        line += f" left to move, {output.bytes_text(int(reply.repair.bytes_s))}/s"
        if reply.repair.text:
            line += f" ({reply.repair.text})"
        self._to_move_max = total = max(self._to_move_max, server.to_move)
        self._bar.report(line, total - server.to_move, total, reply.repair.text)

    def _end(self, text: str) -> None:
        if not self._session.json:
            self._bar.close()
            output.data(text)


class _AppDrain(_Drain):
    """Polls the balancer until a draining app has finished all its requests."""

    def _is_complete(self, reply: ClusterStatus) -> bool:
        name = output.printable(self._target.name)
        apps = [each for each in summarize_apps(reply.apps) if each.name == self._target.name and each.live]
        if not apps and reply.uptime_s < _APPS_HEARD_S:
            return False
        if not apps:
            raise Refused(f"all processes of {name} are dead")
        if not all(each.draining for each in apps):
            raise Refused(f"the drain of {name} was cancelled")
        busy = sum(each.busy for each in apps)
        if self._session.json:
            output.emit_json_line({"app": self._target.name, "busy": busy})
        else:
            self._bar.report(f"{name}: {output.counted(busy, 'request')} left")
        if not all(each.is_emptied for each in apps):
            return False
        self._end(f"{name} is safe to stop: it has finished all its requests, and gets no new ones")
        return True


def _death_message(server: ServerStatus) -> str:
    if server.to_move:
        return f"{server.name} died with {output.counted(server.to_move, 'file')} left to move; restart it"
    if not is_emptied(server):
        return f"{server.name} is dead, and the balancer does not know which files it stores; restart it"
    return f"{server.name} is dead; all its files are on other servers"


@examples("""
  dws node pause web-3               allow ten minutes for a reboot
  dws node pause web-3 --for 2h      allow two hours for a hardware upgrade
  dws node resume web-3              end the pause
""")
@node.command()
@click.argument("name")
@click.option(
    "--for",
    "for_s",
    type=seconds_up_to(_PAUSE_MAX_S, "24h"),
    default="10m",
    show_default=True,
    metavar="TIME",
    help="Length of the pause, such as 90s, 10m or 2h (at most 24h).",
)
@_number_option
@client_command
def pause(session: Session, /, name: str, for_s: float, number: int | None) -> None:
    """Let a web server go offline without re-replicating its files.

    Use this for a reboot. Reads switch to the other copies immediately, and the server's files have one copy
    fewer until it is back. The pause ends when its time is up, on `dws node resume`, or when the balancer
    restarts.
    """
    with session.client() as client:
        reply = client.pause(name, number or 0, for_s=for_s)
    text = f"{reply.name} may be offline for {output.duration_text(reply.paused_s)}"
    session.print_result(to_plain(reply), text)


@node.command(epilog="\b\nExamples:\n  dws node resume web-3\n")
@click.argument("name")
@_number_option
@client_command
def resume(session: Session, /, name: str, number: int | None) -> None:
    """Cancel a drain or a pause.

    A web server gets new files again, and its copies count as replicas again. An app gets requests again.
    """
    with session.client() as client:
        reply = client.resume(name, number or 0)
    session.print_result(to_plain(reply), f"{reply.name} is {reply.state}, and not draining")


@examples("""
  dws node forget web-3
  dws node forget web-3 --force     even if it may have the last copy of a file
  dws node forget balancer-2        remove a balancer whose host was replaced
  dws node forget http://192.0.2.7:8080    stop reporting the gateway that ran there
""")
@node.command()
@click.argument("name")
@click.option("--force", is_flag=True, help="Forget the server even if it may have the last copy of a file.")
@_number_option
@client_command
def forget(session: Session, /, name: str, force: bool, number: int | None) -> None:
    """Remove a dead web server, balancer, gateway or console from the cluster.

    If a forgotten web server comes back, it joins as a new server with the files that it has. A forgotten
    balancer rejoins as a follower. If several nodes have the same name, specify a balancer by its address,
    and a gateway or console by its URL.
    """
    with session.client() as client:
        if not number and _means_front_end(name, client.status()):
            reply = client.forget_front_end(name)
        else:
            reply = client.forget(name, number or 0, force=force)
    session.print_result(to_plain(reply), f"{reply.name} is forgotten")


def _means_front_end(name: str, status: ClusterStatus) -> bool:
    """Return True if `name` selects a front end. Of several nodes with that name, one that is down is meant,
    and otherwise a web server or balancer."""
    front_ends_down = [each.is_down for each in status.front_ends if each.is_called(name)]
    others_down = [each.state in (DEAD, CONTESTED) for each in status.servers if each.name == name]
    others_down += [each.state == AWAY for each in status.balancers if each.name == name]
    if not others_down:
        return bool(front_ends_down)
    return any(front_ends_down) and not any(others_down)


@examples("""
  dws rebalance              wait until each server stores about its fair share
  dws rebalance --no-wait    start and return; `dws status` shows the progress
  dws rebalance --stop       stop moving files
""")
@click.command()
@click.option("--stop", is_flag=True, help="Stop a running rebalance.")
@click.option("--no-wait", is_flag=True, help="Return as soon as the rebalance has started.")
@client_command
def rebalance(session: Session, /, stop: bool, no_wait: bool) -> int:
    """Spread files evenly over all web servers.

    Use this after adding servers. Each server's target is the average amount of data, unless keeping copies
    in separate failure domains requires more or less. For example, with two regions, a server that is alone
    in its region stores every file.

    A new copy is created before an old one is deleted. Repairs take priority, and a rebalance uses the same
    limits on concurrent copies. Ctrl-C stops waiting, but the rebalance continues until `dws rebalance
    --stop`.
    """
    with session.client() as client:
        status = client.rebalance(stop=stop)
        if stop or no_wait:
            session.print_result(to_plain(status), "rebalance stopped" if stop else "rebalance started")
            return exits.OK
        try:
            with ProgressBar("rebalance") as bar:
                status = _wait_for_rebalance(session, client, bar)
        except KeyboardInterrupt:
            output.say("the rebalance continues; stop it with `dws rebalance --stop`")
            raise
    if not session.json:
        output.data(rebalance_text(status))
    return exits.OK


def _wait_for_rebalance(session: Session, client: "Client", bar: ProgressBar) -> RebalanceStatus:
    epoch = 0
    while True:
        try:
            status = client.status()
            if epoch and status.epoch != epoch:
                client.rebalance()
                status = client.status()
        except (Unreachable, TimedOut) as error:
            bar.report(f"still trying: {error}")
            continue
        epoch = status.epoch
        if session.json:
            output.emit_json_line(to_plain(status.rebalance))
        elif status.rebalance.running:
            bar.report(rebalance_text(status.rebalance), status.rebalance.copied, note=_progress_note(status))
        if not status.rebalance.running:
            return status.rebalance
        time.sleep(_POLL_INTERVAL_S)


def rebalance_text(status: RebalanceStatus) -> str:
    """Describe the progress of a rebalance. Return "" if none was started."""
    if not (status.running or status.text):
        return ""
    parts = [f"{output.pages_text(status.copied)}, {output.bytes_text(status.copied_bytes)} copied"]
    if status.running and status.pages_s:
        parts.append(f"{status.pages_s:,.0f} files/s")
    parts.append(f"uneven by {status.uneven:.0%}")
    if status.text:
        parts.append(status.text if status.running else f"ended: {status.text}")
    return ", ".join(parts)


def _progress_note(status: ClusterStatus) -> str:
    """Return what the progress bar shows after the number of copied pages."""
    to_drop = f"{status.repair.surplus:,} to drop" if status.repair.surplus else ""
    parts = [f"uneven by {status.rebalance.uneven:.0%}", to_drop, status.rebalance.text]
    return ", ".join(filter(None, parts))
