"""Reads an S3 access key id and secret from the kinds of file in which other systems export them."""

import codecs
import csv
import re
from typing import IO, Final

from dws.errors import ConfigError
from dws.limits import KIB

_FILE_MAX_BYTES: Final = 64 * KIB
#: Field names, in lower case and without separators, as AWS, rclone, s3cmd and MinIO spell them.
_ID_NAMES: Final = ("awsaccesskeyid", "accesskeyid", "accesskey", "miniorootuser", "minioaccesskey")
_SECRET_NAMES: Final = (
    "awssecretaccesskey", "secretaccesskey", "secretkey", "miniorootpassword", "miniosecretkey",
)  # fmt: skip
_ASSIGNMENT: Final = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?(\w+)[ \t]*[=:][ \t]*(["']?)(\S+?)\2(?:[ \t]+#.*)?\s*$""", re.M
)
_JSON_FIELD: Final = re.compile(r'"(\w+)"\s*:\s*"((?:[^"\\]|\\/)*)"')


def read_credentials(file: IO[bytes]) -> tuple[str, str]:
    """Return the id and secret in an environment, INI, JSON or CSV file. No error quotes the file."""
    data = file.read(_FILE_MAX_BYTES + 1)
    if len(data) > _FILE_MAX_BYTES:
        raise ConfigError(
            f"the file to import is too large for credentials (limit: {_FILE_MAX_BYTES:,} bytes)"
        )
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    fields = _fields_of("\n".join(data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace").splitlines()))
    ids, secrets = (
        {value for name, value in fields if name in names} for names in (_ID_NAMES, _SECRET_NAMES)
    )
    if len(ids) > 1 or len(secrets) > 1:
        raise ConfigError("the file to import contains several access keys; keep only one in it")
    if not (ids and secrets):
        raise ConfigError(
            "the file to import needs the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…"
        )
    return ids.pop(), secrets.pop()


def _fields_of(text: str) -> list[tuple[str, str]]:
    fields = [(name, value) for name, _, value in _ASSIGNMENT.findall(text)]
    fields += [(name, value.replace("\\/", "/")) for name, value in _JSON_FIELD.findall(text)]
    if not fields:
        header, *rows = [*csv.reader(text.replace(";", ",").strip().split("\n"))]
        fields = [(name, value.strip()) for row in rows for name, value in zip(header, row, strict=False)]
    return [(re.sub(r"[\s_-]", "", name).lower(), value) for name, value in fields]
