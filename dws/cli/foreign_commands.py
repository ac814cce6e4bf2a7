"""Translates the commands of other tools, such as `cp` and `sync`, for the error that `dws` prints."""

import os
import shlex
from collections.abc import Sequence
from typing import Final

from dws.cli.trees import meant_name

_COPYING: Final = ("cp", "copy", "sync", "rsync", "mirror")
#: Flags that select neither files nor a cluster, so a suggestion can omit them.
_PLAIN_FLAGS: Final = ("-r", "-R", "--recursive", "-a", "-v", "-av", "-avz")
_UPLOAD: Final = "upload with `dws put PATH --to /FOLDER/`"
_DOWNLOAD: Final = "download with `dws get -r /NAME -o DIR`"
_OTHERS: Final = {
    "cat": "print a file with `dws get /NAME -o -`",
    "upload": _UPLOAD,
    "download": _DOWNLOAD,
    "mkdir": f"a folder exists once it has a file, so {_UPLOAD}",
}


def advice_for(command: str, arguments: Sequence[str]) -> str:
    """Return how to do with dws what this command does elsewhere, or "" if the command is unknown."""
    operands = [it for it in arguments if it not in (*_PLAIN_FLAGS, "--delete")]
    if any(it.startswith("-") for it in operands):
        operands = []
    if command == "cat" and operands:
        return _run("get", *map(meant_name, operands), "-o", "-")
    if command not in _COPYING:
        return _OTHERS.get(command, "")
    if len(operands) > 1:
        *sources, target = operands
        if all(map(os.path.exists, sources)) and _may_be_remote(target):
            flags = ["--delete"] * ("--delete" in arguments)
            flags += ["--with-folders"] * (len(sources) > 1 and any(map(os.path.isdir, sources)))
            is_renamed = len(sources) == 1 and os.path.isfile(sources[0]) and _has_file_suffix(target)
            return _run("put", *sources, "--as" if is_renamed else "--to", meant_name(target), *flags)
        if all(map(_may_be_remote, sources)) and not _may_be_remote(target):
            is_recursive = command not in ("cp", "copy") or bool({*arguments} - {*operands, "-v"})
            return _run("get", *["-r"] * is_recursive, *map(meant_name, sources), "-o", target)
    return f"{_UPLOAD} (add --delete to mirror a directory), and {_DOWNLOAD}"


def _may_be_remote(operand: str) -> bool:
    return operand.startswith(("/", "s3://", "dws://"))


def _has_file_suffix(target: str) -> bool:
    name = meant_name(target)
    return name.count("/") > 1 and os.path.splitext(name)[1].islower()  # a bucket's name may have a dot


def _run(*words: str) -> str:
    return f"run `{shlex.join(['dws', *words])}`"
