"""A reader for PEM files as people save them. It repairs harmless damage from copying, and names the rest."""

import base64
import re
from pathlib import Path
from typing import Final

from dws.errors import ConfigError
from dws.protocol.limits import MIB

_FILE_MAX_BYTES: Final = MIB
_LINE_CHARS: Final = 64
#: Word processors replace hyphens with longer dashes.
_DASHES: Final = r"[-\u2010-\u2015\u2212]{1,5}"
_BOUNDARY: Final = re.compile(rf"{_DASHES}(BEGIN|END)\s([A-Z0-9\s]{{1,40}}){_DASHES}")
#: Spaces, invisible characters, the escaped line ends of JSON, and the quotation marks of e-mail.
_FILLER: Final = re.compile(r"[\s\u200b\ufeff>]|\\[nr]")
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/=]")
#: The remedy for each kind of file that is often mistaken for a certificate, by the end of its label.
_OTHER_FILES: Final = {
    "REQUEST": "it is a signing request, so use the file that the authority sent back",
    "PKCS7": "convert it with `openssl pkcs7 -print_certs`",
}


def read_pem(path: Path) -> str:
    """Return the text of a PEM file. Raises ConfigError."""
    try:
        with path.open("rb") as file:
            data = file.read(_FILE_MAX_BYTES + 1)
    except PermissionError:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: permission denied") from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: {error.strerror}") from None
    if len(data) > _FILE_MAX_BYTES:
        raise ConfigError(f"{path} is too large for a PEM file (limit: {_FILE_MAX_BYTES:,} bytes)")
    # Without its NUL bytes, UTF-16 from Windows PowerShell reads as ASCII, even if it was appended to a file.
    return data.replace(b"\0", b"").decode("utf-8", "replace")


def pem_blocks(text: str, kind: str, source: str) -> list[str]:
    """Return the blocks whose label ends with `kind`, in the standard layout.

    Raises ConfigError if there is none, or if one is damaged or encrypted. `source` names the text there.
    """
    marks = [(it[1], " ".join(it[2].split()), it.span()) for it in _BOUNDARY.finditer(text)]
    wanted = iter(mark for mark in marks if mark[1].endswith(kind))
    blocks: list[str] = []
    for first, label, (_, start) in wanted:
        last, _, (end, _) = next(wanted, ("", "", (0, 0)))
        body = _FILLER.sub("", text[start:end])
        if "ENCRYPTED" in label or body.startswith("Proc-Type:"):
            raise ConfigError(f"the private key in {source} is encrypted; remove its passphrase")
        missing = "BEGIN" if first != "BEGIN" else "END" if last != "END" else ""
        if damage := f"is incomplete: its {missing} line is missing" if missing else _damage(body):
            raise ConfigError(
                f"{source} cannot be used for HTTPS: {kind.lower()} {len(blocks) + 1} {damage};"
                " copy the original file again"
            )
        lines = (body[at : at + _LINE_CHARS] for at in range(0, len(body), _LINE_CHARS))
        blocks.append("\n".join((f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n")))
    if not blocks:
        remedy = "copy it with its BEGIN and END lines, or convert a DER or PKCS #12 file with openssl"
        if marks:
            remedy = _OTHER_FILES.get(marks[0][1].rpartition(" ")[2], "check which file is which")
        raise ConfigError(f"{source} contains no PEM {kind.lower()}, which HTTPS needs; {remedy}")
    return blocks


def der_of(block: str) -> bytes:
    """Return the content of a block from `pem_blocks`."""
    return base64.b64decode("".join(block.splitlines()[1:-1]))


def _damage(body: str) -> str:
    """Return what is wrong with the Base64 text of a block, or ""."""
    if stray := _NOT_BASE64.search(body):
        return f"contains the character {stray[0]!a}, which does not belong in a PEM block"
    try:
        der = base64.b64decode(body, validate=True)
    except ValueError:
        return "has lost or gained characters"
    # The content is a DER sequence, whose header gives its length in a short or a long form.
    if len(der) < 2 or der[0] != 0x30:
        return "has lost its beginning, or is not in a format for TLS"
    header_bytes = 2 + max(0, der[1] - 0x80)
    size_bytes = header_bytes + (int.from_bytes(der[2:header_bytes]) or der[1])
    return "is incomplete: some of its lines are missing" if len(der) < size_bytes else ""
