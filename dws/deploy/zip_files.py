"""Unpacks a site from a zip file that may be damaged or hostile.

All entries are checked before the first one is written. The unpacked files are numbered, so a name from the
zip never becomes a path on the disk.
"""

import io
import os
import re
import shutil
import stat
import struct
import unicodedata
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple
from zipfile import ZIP_DEFLATED, ZIP_STORED, BadZipFile, ZipFile, ZipInfo

from dws.errors import BadName, BadRequest, Full, OverBound
from dws.primitives.plurals import names_text
from dws.protocol.limits import GIB, KIB, MIB
from dws.protocol.names import check_path
from dws.protocol.releases import FILES_MAX
from dws.sdk.inputs.file_scan import PlannedFile

_EXPANSION_MAX: Final = 100
#: A zip may expand to this size, however small it is.
_HARMLESS_BYTES: Final = 512 * KIB
#: A file can come with an entry for its folder, and with one for its metadata from macOS.
_ENTRIES_PER_FILE: Final = 3
_DIRECTORY_BYTES_PER_FILE: Final = 512
_ENTRY_SIGNATURE: Final = b"PK\x01\x02"
_ENCRYPTED_FLAG: Final = 0x1
_UTF8_FLAG: Final = 0x800
_UNICODE_PATH_FIELD: Final = 0x7075
_MACOS_FOLDER: Final = "__MACOSX/"
#: What macOS and Windows put beside the folder that a user has packed.
_CLUTTER: Final = re.compile(r"\.DS_Store|\._[^/]*|Thumbs\.db|desktop\.ini")
_ESCAPES: Final = re.compile(r"^(/|[A-Za-z]:/)|(^|/)\.\.(/|\Z)")
_DAMAGE: Final = (
    BadZipFile,
    EOFError,
    NotImplementedError,
    OverflowError,
    ValueError,
    struct.error,
    zlib.error,
)
_REMEDY: Final = "unpack it yourself and deploy the folder with `dws deploy`"


class ZipLimits(NamedTuple):
    files: int = FILES_MAX
    size_bytes: int = 16 * GIB


def unpack(
    source: Path, site: str, directory: Path, limits: ZipLimits, tell: Callable[[str], None],
    on_top_folder: Callable[[str], None] = lambda name: None,
) -> list[PlannedFile]:  # fmt: skip
    """Write the files of a zip to an empty directory. A single top folder becomes the site's root.

    Raises BadRequest, BadName, OverBound or Full. The caller removes the directory in any case.
    """
    with _BoundedReader(source, limits) as file:
        try:
            with ZipFile(file) as archive:
                file.has_read_directory = True
                entries = _without_top_folder(_files_by_name(archive, tell), on_top_folder)
                _check_sizes(list(entries.values()), file.size_bytes, directory, limits)
                for name in entries:
                    check_path(site, f"/{name}")
                return [
                    _extract(archive, entries[name], f"{site}/{name}", directory / str(number))
                    for number, name in enumerate(sorted(entries))
                ]
        except _DAMAGE as error:
            detail = str(error)[:200] or "it ends too early"
            remedy = "pack it again, or deploy a folder"
            raise BadRequest(f"the file is not a zip, or it is damaged ({detail}); {remedy}") from None


class _BoundedReader(io.FileIO):
    """A file that limits the size of a zip's directory, which `ZipFile` reads and parses in one piece."""

    def __init__(self, path: Path, limits: ZipLimits) -> None:
        super().__init__(path)
        self.size_bytes = os.fstat(self.fileno()).st_size
        self.has_read_directory = False
        self._files_max = limits.files

    def read(self, size: int | None = -1, /) -> bytes:
        if self.has_read_directory:
            return super().read(size)
        # Newer versions of `ZipFile` ask for the last 64 KiB, even if the file is shorter.
        size = size and min(size, self.size_bytes)
        if (size or 0) <= self._files_max * _DIRECTORY_BYTES_PER_FILE:
            data = super().read(size)
            if data.count(_ENTRY_SIGNATURE) <= self._files_max * _ENTRIES_PER_FILE:
                return data
        raise OverBound(f"the zip's list of files is too long (limit: {self._files_max:,} files); {_REMEDY}")


def _files_by_name(archive: ZipFile, tell: Callable[[str], None]) -> dict[str, ZipInfo]:
    files, guessed = dict[str, ZipInfo](), []
    is_from_macos = any(entry.filename.startswith(_MACOS_FOLDER) for entry in archive.infolist())
    for entry in archive.infolist():
        try:
            name = _unicode_name(entry)
        except UnicodeDecodeError:
            guessed.append(name := entry.orig_filename.encode("cp437").decode("cp850"))
        name = name.replace("\\", "/")
        _check_entry(archive, entry, name)
        # macOS stores an accent apart from its letter, unlike the links to the file. It sets no UTF-8 flag.
        if is_from_macos or not entry.flag_bits & _UTF8_FLAG:
            name = unicodedata.normalize("NFC", name)
        if name.endswith("/") or stat.S_ISDIR(entry.external_attr >> 16):
            if entry.file_size:
                raise BadZipFile(f"the folder {name[:80]!r} has content like a file")
        elif f"/{_MACOS_FOLDER}" not in f"/{name}":
            name = "/".join(part for part in name.split("/") if part not in ("", "."))
            if files.setdefault(name, entry) is not entry:
                raise BadName(f"the zip contains {name[:80]!r} twice; pack the folder into a new zip")
    if guessed:
        advice = "if these are wrong, deploy the folder instead"
        tell(f"the zip's names are not in UTF-8, and were read as {names_text(guessed)}; {advice}")
    return files


def _unicode_name(entry: ZipInfo) -> str:
    """Return an entry's name. Raises UnicodeDecodeError if it is in an unknown code page."""
    if entry.flag_bits & _UTF8_FLAG:
        return entry.orig_filename
    raw, offset = entry.orig_filename.encode("cp437"), 0
    while offset + 4 <= len(entry.extra):
        kind, length = struct.unpack_from("<HH", entry.extra, offset)
        field, offset = entry.extra[offset + 4 : offset + 4 + length], offset + 4 + length
        if kind == _UNICODE_PATH_FIELD and field.startswith(struct.pack("<BL", 1, zlib.crc32(raw))):
            return (field[5:] or raw).decode()
    return raw.decode()


def _check_entry(archive: ZipFile, entry: ZipInfo, name: str) -> None:
    subject = f"{name[:80]!r} in the zip"
    if _ESCAPES.search(name):
        raise BadName(f"{subject} is an absolute path or contains '..'; pack the site from inside its folder")
    if stat.S_IFMT(entry.external_attr >> 16) not in (0, stat.S_IFREG, stat.S_IFDIR):
        raise BadRequest(
            f"{subject} is a symbolic link or a special file; pack a copy of its content instead"
        )
    if entry.flag_bits & _ENCRYPTED_FLAG:
        raise BadRequest(f"{subject} is encrypted; pack the site without a password")
    # `ZipFile` decompresses the other methods without a limit on memory.
    if entry.compress_type not in (ZIP_STORED, ZIP_DEFLATED):
        raise BadRequest(f"{subject} uses compression method {entry.compress_type}; pack it with Deflate")
    # After a wrong length, `ZipFile` takes the following entries for a comment and reports no error.
    if _ENTRY_SIGNATURE in entry.comment or not 0 <= entry.header_offset < archive.start_dir:
        raise BadZipFile(f"the entry of {name[:80]!r} is invalid")
    archive.open(entry).close()  # compares the name with its second copy


def _without_top_folder(files: dict[str, ZipInfo], on_found: Callable[[str], None]) -> dict[str, ZipInfo]:
    wanted = [name for name in files if not _CLUTTER.fullmatch(name)]
    if not wanted:
        raise BadRequest("the zip has no files to deploy")
    top = wanted[0].partition("/")[0] + "/"
    if top.startswith(".") or not all(name.startswith(top) for name in wanted):
        return files
    on_found(top)
    return {name.removeprefix(top): files[name] for name in wanted}


def _check_sizes(entries: list[ZipInfo], packed_bytes: int, directory: Path, limits: ZipLimits) -> None:
    size_bytes = sum(entry.file_size for entry in entries)
    if size_bytes > max(_HARMLESS_BYTES, _EXPANSION_MAX * packed_bytes):
        raise OverBound(
            f"the zip expands from {packed_bytes:,} to {size_bytes:,} bytes (limit: {_EXPANSION_MAX} times"
            f" its size); if you trust it, {_REMEDY}"
        )
    if len(entries) > limits.files or size_bytes > limits.size_bytes:
        limit = f"{limits.files:,} files and {limits.size_bytes:,} bytes"
        raise OverBound(
            f"the zip has {len(entries):,} files of {size_bytes:,} bytes (limit: {limit}); {_REMEDY}"
        )
    if sum(entry.compress_size for entry in entries) > packed_bytes:
        raise BadZipFile("its entries overlap")
    if size_bytes > shutil.disk_usage(directory).free:
        raise Full(f"the temporary directory has no space for the zip's {size_bytes:,} bytes; {_REMEDY}")


def _extract(archive: ZipFile, entry: ZipInfo, name: str, path: Path) -> PlannedFile:
    size_bytes = entry.file_size
    entry.file_size += 1  # `ZipFile` stops at this size, and would silently cut off a longer file.
    with archive.open(entry) as packed, path.open("xb") as file:
        shutil.copyfileobj(packed, file, MIB)
        if file.tell() != size_bytes:
            raise BadZipFile(
                f"{entry.filename[:80]!r} does not have its declared size of {size_bytes:,} bytes"
            )
    return PlannedFile(name, path, size_bytes)
