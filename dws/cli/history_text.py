"""The text that commands on files and their history share: short lists, locks, and commands to run later."""

from collections.abc import Iterable
from typing import Final

from dws.cli.session import Session
from dws.primitives.printable import printable, shell_word
from dws.protocol.messages import ObjectLock
from dws.settings.moments import moment_text

#: The number of names that a preview lists. The others are only counted.
NAMES_SHOWN: Final = 10
#: The flags that select the cluster, which a printed command must repeat.
_CLUSTER_FLAGS: Final = {"balancer": "-b", "key": "--key", "keys": "--keys"}


def first_lines(lines: Iterable[str], count: int) -> list[str]:
    """Return the first of `count` lines, indented, and a line that counts the others."""
    shown = [f"  {line}" for _, line in zip(range(NAMES_SHOWN), lines, strict=False)]
    return shown + [f"  and {count - NAMES_SHOWN:,} more"] * (count > NAMES_SHOWN)


def command_text(session: Session, *words: str) -> str:
    """Return a `dws` command for the cluster of this session, quoted for a shell."""
    flags = (word for pair in _cluster_flags(session).items() for word in pair)
    return " ".join(map(shell_word, ["dws", *words, *flags]))


def _cluster_flags(session: Session) -> dict[str, str]:
    from dws.auth.profiles import has_profiles  # loaded on demand, for a faster start
    from dws.settings.destination import direct_setting

    if profile := session.destination.profile:
        return {"--profile": profile}
    # In a shell without this command's variables, a command without flags would use the default login.
    if session.gateway:
        needs_flag = "gateway" in session.flags or direct_setting(session.settings) or has_profiles()
        return {"--gateway": session.gateway} if needs_flag else {}
    flags = {flag: str(session.flags[key]) for key, flag in _CLUSTER_FLAGS.items() if key in session.flags}
    if flags or not has_profiles():
        return flags
    return {"-b": session.balancer} | ({"--keys": str(session.keys)} if session.keys else {})


def undo_command(session: Session, target: str, to: float) -> str:
    return command_text(session, "undo", target, "--to", moment_text(to))


def lock_text(lock: ObjectLock | None) -> str:
    """Describe a version's lock, or return "" if it has none."""
    if lock is None:
        return ""
    retention = [f"{lock.mode} until {moment_text(lock.retain_until)}"] if lock.mode else []
    return ", ".join(retention + ["legal hold"] * lock.legal_hold)


def lock_json(lock: ObjectLock | None) -> dict[str, object] | None:
    if lock is None:
        return None
    return {
        "mode": lock.mode or None,
        "retain_until": lock.retain_until or None,
        "legal_hold": lock.legal_hold,
    }


class WrittenFiles:
    """The number of written files, and the names of the first ones."""

    def __init__(self) -> None:
        self.count = 0
        self.replaced = 0
        self._replaced_lines: list[str] = []
        self._other_lines: list[str] = []

    def add(self, name: str, *, is_replaced: bool) -> None:
        self.count += 1
        self.replaced += is_replaced
        lines = self._replaced_lines if is_replaced else self._other_lines
        if len(lines) < NAMES_SHOWN:
            lines.append(printable(name) + " (replaced)" * is_replaced)

    @property
    def replaced_text(self) -> str:
        return f", {self.replaced:,} replaced" if self.replaced else ""

    def lines(self) -> list[str]:
        """Return the names as indented lines, the replaced files first."""
        return first_lines(self._replaced_lines + self._other_lines, self.count)
