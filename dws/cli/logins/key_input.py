"""Reads the access key of `dws login` from a terminal or a pipe. No error quotes the input."""

import re
import sys
from io import BytesIO
from typing import Final

import click

from dws.cli import prompts
from dws.cli.tenancy.credential_files import credential_text, read_credentials
from dws.errors import ConfigError
from dws.primitives.pasted import bare_credential, unquoted
from dws.tenancy.records import TOKEN_PREFIX, token_of

_TOKEN_FIELD: Final = re.compile(r"""(?:\bDWS_TOKEN\s*=|"token"\s*:)\s*(?:(["'])(\S+?)\1|(\S+))""")
_ID_FIELD: Final = re.compile(r"(?i)access.?key.?(id)?\W*[=:,]")


def read_token() -> str:
    if not prompts.has_terminal():
        return token_in(credential_text(sys.stdin.buffer, "standard input"))
    text = _ask("Access key (its DWS_TOKEN, or its id)")
    if ":" not in text and len(text.split()) == 1 and not _TOKEN_FIELD.search(text):
        key_id, secret = text, _ask("Secret")
        text = f"{key_id.removeprefix('AWS_ACCESS_KEY_ID=')} {secret.removeprefix('AWS_SECRET_ACCESS_KEY=')}"
    return token_in(text)


def token_in(text: str) -> str:
    """Return the token for the output of `dws access-key create`, a bare token, or an id and a secret."""
    words = [quoted or unquoted(bare) for _, quoted, bare in _TOKEN_FIELD.findall(unquoted(text))]
    if len(words) > 1:
        raise ConfigError("the input contains several access keys; give only one")
    if not words and TOKEN_PREFIX not in text and _ID_FIELD.search(text):
        words = list(read_credentials(BytesIO(text.encode()), "the input"))
    if TOKEN_PREFIX in text:
        text = bare_credential(text)
    words = words or [unquoted(word) for word in text.split()]
    if len(words) == 1:
        words = words[0].removeprefix(TOKEN_PREFIX).split(":", 1)
    if len(words) != 2 or not all(word and word.isascii() and word.isprintable() for word in words):
        raise ConfigError(
            f"expected an access key, either as a token ({TOKEN_PREFIX}ID:SECRET) or as an id and a secret;"
            " to get one, run `dws access-key create NAME --admin` on a host of the cluster"
        )
    return token_of(*words)


def _ask(label: str) -> str:
    return str(click.prompt(label, hide_input=True, err=True)).strip()
