"""The command line with which a node starts a child process, such as an HTTP worker.

The child gets its parent's settings as JSON. It reads neither dws.toml nor the environment, so a child that
is restarted later is not affected by changes to those.
"""

import logging
import os
import sys
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from dws.errors import ConfigError

_Settings = TypeVar("_Settings", bound=Struct)


def child_command(*arguments: str | Struct, safe_path: bool = True) -> list[str]:
    """Return the command `dws serve ARGUMENTS` with this process's log level.

    With `safe_path`, Python does not import modules from the working directory.
    """
    level = logging.getLevelName(logging.getLogger().getEffectiveLevel()).lower()
    words = [
        each if isinstance(each, str) else msgspec.json.encode(each, enc_hook=os.fspath).decode()
        for each in arguments
    ]
    python = [sys.executable, "-P"] if safe_path else [sys.executable]
    return [*python, "-m", "dws", "serve", *words, "--log-level", level]


def decode_argument(argument: str, kind: type[_Settings]) -> _Settings:
    """Decode the JSON settings that the parent process passed as a command-line argument."""
    try:
        return msgspec.json.decode(argument, type=kind, dec_hook=lambda _, path: Path(path))
    except msgspec.DecodeError as error:
        raise ConfigError(f"invalid settings from the parent process: {error}") from None
