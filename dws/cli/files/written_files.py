"""Shows where `dws put` and `dws get` have written their files, and which files they have replaced."""

from dws.cli.history_text import NAMES_SHOWN, first_lines
from dws.primitives.printable import printable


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
