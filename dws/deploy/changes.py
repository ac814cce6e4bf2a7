"""The paths in which two releases differ, and their summary for people."""

from collections.abc import Mapping
from typing import Self

from msgspec import Struct
from msgspec.structs import asdict

from dws.protocol.releases import File
from dws.sdk.inputs.file_scan import names_text
from dws.sdk.inputs.name_order import unusual_first


class Changes(Struct, frozen=True):
    """The paths that a release adds to a site, gives other content, and removes. Each list is sorted."""

    added: list[str]
    changed: list[str]
    removed: list[str]

    @classmethod
    def between(cls, old: Mapping[str, File], new: Mapping[str, File]) -> Self:
        changed = (path for path, file in new.items() if old.get(path, file) != file)
        return cls(sorted(new.keys() - old.keys()), sorted(changed), sorted(old.keys() - new.keys()))

    def summary(self) -> list[str]:
        """Return a line with the first few paths for each kind of change."""
        return [f"{kind}: {names_text(unusual_first(it))}" for kind, it in asdict(self).items() if it]
