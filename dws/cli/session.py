"""What a command knows of its surroundings: settings, common flags, and how to reach the cluster.

What lives here: `Session`, which click hands from the group to the command, and
the options that several commands share. Settings are read when first asked for,
so a broken dws.toml does not stop `dws --help`.
"""

from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from dws.cli import output

if TYPE_CHECKING:
    from dws.cli.settings import Settings
    from dws.nodes.client import Client
    from dws.nodes.keys import ClientKey

_Command = TypeVar("_Command", bound=Callable[..., Any])

#: How long a command waits for the balancer's address before it connects all the same.
_LOOK_UP_S: Final = 2.0


def load_settings() -> "Settings":
    """What the environment and dws.toml say. What looks misspelt there is told."""
    from dws.cli.settings import Settings

    settings = Settings.load()
    for doubt in settings.doubts():
        output.warn(doubt)
    return settings


class Session:
    """One run of `dws`. `connect` makes a client; tests replace it with a fake."""

    def __init__(self, connect: "Callable[..., Client] | None" = None) -> None:
        self._connect = connect
        self.flags: dict[str, Any] = {}

    @cached_property
    def settings(self) -> "Settings":
        return load_settings()

    @property
    def json(self) -> bool:
        return bool(self.flags.get("json"))

    @property
    def balancer(self) -> str:
        endpoint: str = self.settings.get("balancer", self.flags.get("balancer"))
        return endpoint

    @property
    def gateway(self) -> str:
        """The URL by which releases are reached; empty: by the balancer, whose flag goes before a setting."""
        flag = self.flags.get("gateway")
        url: str = "" if flag is None and "balancer" in self.flags else self.settings.get("gateway", flag)
        return url

    @property
    def timeout_s(self) -> float | None:
        """How long a call may take, if the user said so; else each call has its own default."""
        seconds: float | None = self.settings.get("timeout_s", self.flags.get("timeout_s"))
        return seconds

    @property
    def place(self) -> str:
        """Where this process is; empty if nobody said it."""
        place: str = self.settings.get("place", self.flags.get("place"))
        return place

    @property
    def keys(self) -> Path | None:
        """The nodes' file."""
        path: Path | None = self.settings.get("keys", self.flags.get("keys"))
        return path

    @cached_property
    def key(self) -> "ClientKey | None":
        """A client's own; on a host that has the nodes' file and no other key, an admin's."""
        return self._read_key()

    def _read_key(self) -> "ClientKey | None":
        if file := self.flags.get("key"):
            from dws.nodes.keys import ClientKey

            return ClientKey.load(Path(file))
        own: ClientKey | None = None if self.flags.get("keys") else self.settings.get("key")
        if own or not self.keys:
            return own
        from dws.nodes.keys import admin_key

        return admin_key(self.keys)

    def reload_key(self) -> bool:
        """Read the key again from where it came, and return True if it has changed."""
        previous, self.key = self.key, self._read_key()
        return self.key != previous

    def patience(self) -> dict[str, Any]:
        """`timeout_s` as keyword arguments of a client's call."""
        return {} if self.timeout_s is None else {"timeout_s": self.timeout_s}

    def client(self, **options: Any) -> "Client":
        """A client of the balancer; use it in a with statement."""
        options = self.patience() | ({"key": self.key} if self.key else {}) | options
        if self.place:
            options.setdefault("place", self.place)
        if self._connect is not None:
            return self._connect(self.balancer, **options)
        from dws.nodes.client import connect
        from dws.nodes.host_names import look_up
        from patterns.zeromq.process import keep_freed_memory

        keep_freed_memory()
        if doubt := look_up(self.balancer, min(_LOOK_UP_S, self.timeout_s or _LOOK_UP_S)):
            output.warn(f"{doubt}; trying all the same")
        options.setdefault("on_silence", self._tell_silence)
        return connect(self.balancer, **options)

    def _tell_silence(self, limit_s: float) -> None:
        output.say(
            f"dws: no answer from {self.balancer} yet; trying for {limit_s:.0f} s; is the cluster running?"
            " -b or DWS_BALANCER names another"
        )


def _remember(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    """Flags of the group and of the command are the same flags; the later one wins."""
    if value is not None and param.name:
        ctx.ensure_object(Session).flags[param.name] = value


def balancer_option(command: _Command) -> _Command:
    return click.option(
        "-b", "--balancer", metavar="ENDPOINT", expose_value=False, callback=_remember,
        help="Where the balancer is; of several, all, with commas.  [env DWS_BALANCER; default tcp://127.0.0.1:5600]",
    )(command)  # fmt: skip


def gateway_option(command: _Command) -> _Command:
    return click.option(
        "--gateway", metavar="URL", expose_value=False, callback=_remember,
        help="Go by HTTP or HTTPS to this gateway, with the token in DWS_TOKEN.  [env DWS_GATEWAY]",
    )(command)  # fmt: skip


def place_option(command: _Command) -> _Command:
    return click.option(
        "--place", metavar="PLACE", expose_value=False, callback=_remember,
        help="Where this runs, such as north/room-2: copies lie apart, and the near one is read."
        "  [env DWS_PLACE]",
    )(command)  # fmt: skip


def json_option(command: _Command) -> _Command:
    return click.option(
        "--json", is_flag=True, default=None, expose_value=False, callback=_remember,
        help="Print data as JSON.",
    )(command)  # fmt: skip


def keys_option(command: _Command) -> _Command:
    return click.option(
        "--keys", metavar="FILE", expose_value=False, callback=_remember,
        help="The nodes' file of keys, on their hosts.  [env DWS_KEYS; default none]",
    )(command)  # fmt: skip


def client_options(command: _Command) -> _Command:
    """-b, --timeout, --place and keys: for every command that talks to the cluster."""
    key = click.option(
        "--key", metavar="FILE", expose_value=False, callback=_remember,
        help="A file with a client's key, as `dws keys show ROLE` prints it.  [env DWS_KEY: the key itself]",
    )  # fmt: skip
    timeout = click.option(
        "--timeout", "timeout_s", metavar="SECONDS", expose_value=False, callback=_remember,
        help="How long to try.  [env DWS_TIMEOUT_S; default 10; a put 60, an rm 30]",
    )  # fmt: skip
    return balancer_option(timeout(place_option(key(keys_option(command)))))


pass_session = click.make_pass_decorator(Session)
