"""The click type of every argument that names a local file or directory."""

import os
from typing import Final

import click

from dws.settings.paths import parse_path_text


class LocalPath(click.Path):
    """A `click.Path` that refuses remote locations, such as URLs and `user@host:path`."""

    def convert(
        self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> str | bytes | os.PathLike[str]:
        if value == "" and self.type is not None:
            # pathlib reads it as the current directory, which an unset variable must not select.
            self.fail("the path is empty; write . for the current directory", param, ctx)
        try:
            path = parse_path_text(os.fspath(value), is_directory=not self.file_okay)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(path, param, ctx)


#: A path that stays a str, for a command that itself reports a missing or unreadable file.
PATH_TEXT: Final = LocalPath(readable=False)
