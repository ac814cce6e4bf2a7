"""The one rule by which deploys and uploads leave out hidden files, such as `.env` and `.git`."""

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property

from dws.primitives.plurals import names_text
from dws.sdk.inputs.file_scan import HIDDEN_PATTERNS, PlannedFile, hidden_among
from dws.sdk.inputs.ignore_patterns import IgnorePatterns


class HiddenFiles:
    """A filter for hidden files, and the record of those that it has left out.

    Args:
        exclude: The user's patterns. One such as `!.htaccess` includes that hidden file.
        is_public: Returns False for a page name that no visitor can read. Such a file is not left out.
    """

    def __init__(
        self, exclude: Sequence[str] = (), is_public: Callable[[str], bool] = lambda name: True, *,
        include_hidden: bool = False,
    ) -> None:  # fmt: skip
        self._exclude, self._is_public, self._include_hidden = exclude, is_public, include_hidden
        self.files: list[PlannedFile] = []
        self._names: set[str] = set()

    @cached_property
    def _patterns(self) -> IgnorePatterns:
        return IgnorePatterns((*HIDDEN_PATTERNS, *self._exclude))

    @property
    def names(self) -> list[str]:
        """The page names of the files and of the outermost folders that were left out."""
        return sorted(it for it in self._names if f"{it}/" not in self._names)

    def skips(self, relative: str, file: PlannedFile) -> bool:
        """Return True to leave out a file or folder, given its path below what the user has named."""
        if self._include_hidden or not (outermost := hidden_among([f"/{relative}"])):
            return False
        if not (self._is_public(file.name) and self._patterns.covers(relative)):
            return False
        self.files.append(file)
        self._names.add(file.name.removesuffix(f"/{relative}") + outermost[0])
        return True

    def without(self, files: Iterable[PlannedFile], folder: str) -> list[PlannedFile]:
        """Return the files that remain among those for a folder, which has no trailing slash."""
        return [it for it in files if not self.skips(it.name.removeprefix(f"{folder}/"), it)]

    def report(self, tell: Callable[[str], None]) -> None:
        if self._names:
            advice = "to publish them, use --include-hidden (in Python, include_hidden=True)"
            tell(f"left out hidden files: {names_text(self.names)}; {advice}")
