"""Unpacking zips as people make them, and refusing damaged and hostile ones."""

import io
import stat
import struct
import tracemalloc
import zipfile
import zlib
from contextlib import suppress
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dws.deploy.site import Site
from dws.deploy.zip_files import ZipLimits, unpack
from dws.errors import BadName, BadRequest, OverBound
from dws.protocol.limits import MIB

LIMITS = ZipLimits(files=100, size_bytes=MIB)
REFUSALS = (BadName, BadRequest, OverBound)


def zipped(*names, content=b"content", **attributes):
    """Return a zip. The attributes are those of each entry in its directory."""
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in names:
            archive.writestr(name, b"" if name.endswith(("/", "\\")) else content)
            for attribute, value in attributes.items():
                setattr(archive.filelist[-1], attribute, value)
    return data.getvalue()


def with_raw_name(raw, **attributes):
    return zipped("Q" * len(raw), **attributes).replace(b"Q" * len(raw), raw)


def with_unicode_field(name, encoding):
    field = struct.pack("<BL", 1, zlib.crc32(name.encode(encoding))) + name.encode()
    return with_raw_name(name.encode(encoding), extra=struct.pack("<HH", 0x7075, len(field)) + field)


def unpacked(data, tell=pytest.fail):
    with TemporaryDirectory() as directory:
        (source := Path(directory, "site.zip")).write_bytes(data)
        return {it.name[1:]: it.path.read_bytes() for it in unpack(source, "", source.parent, LIMITS, tell)}


ACCEPTED = {
    "flat": (zipped("a", "css/b"), ["a", "css/b"]),
    "one file": (zipped("a"), ["a"]),
    "only one top folder is removed": (zipped("site/", "site/docs/a"), ["docs/a"]),
    "hidden top folder": (zipped(".git/config"), [".git/config"]),
    "leading dot": (zipped("./", "./a", "./css//b"), ["a", "css/b"]),
    "macOS": (zipped("site/e\u0301", "__MACOSX/site/._a", ".DS_Store"), ["é"]),
    "PowerShell": (zipped("site\\css\\", "site\\a", "site\\css\\b", create_system=0), ["a", "css/b"]),
    "flagged UTF-8 stays as it is": (zipped("site/e\u0301"), ["e\u0301"]),
    "UTF-8 without the flag": (with_raw_name("cafe\u0301.html".encode()), ["café.html"]),
    "Unicode path field": (with_unicode_field("меню.html", "cp866"), ["меню.html"]),
}


@pytest.mark.parametrize(("data", "names"), ACCEPTED.values(), ids=ACCEPTED)
def test_unpack_returns_the_sites_files_with_normalized_names(data, names):
    assert unpacked(data) == dict.fromkeys(names, b"content")


def test_guessed_code_page_is_reported():
    notices = []
    assert list(unpacked(with_raw_name("größe.html".encode("cp850")), notices.append)) == ["größe.html"]
    assert "were read as größe.html" in notices[0]


REFUSED = {
    "parent": (zipped("site/../../a"), "contains '..'"),
    "parent as the top folder": (zipped("..\\a"), "contains '..'"),
    "absolute": (zipped("/site/a"), "absolute"),
    "drive": (zipped("C:\\site\\a"), "absolute"),
    "null byte": (with_raw_name(b"a.html\0.png"), "control character"),
    "internal name": (zipped("a", "_dws-releases/state"), "_dws-releases"),
    "link": (zipped("a", external_attr=stat.S_IFLNK << 16), "symbolic link"),
    "duplicate": (zipped("css/a", "css\\a"), "twice"),
    "encrypted": (zipped("a", flag_bits=1), "encrypted"),
    "bzip2": (zipped("a", compress_type=zipfile.ZIP_BZIP2), "Deflate"),
    "checksum": (zipped("a", CRC=1), "damaged"),
    "size too small": (zipped("a", content=bytes(8 * MIB), file_size=1, CRC=zlib.crc32(b"\0")), "damaged"),
    "size too large": (zipped("a", file_size=1000), "declared size"),
    "thousandfold": (zipped("a", content=bytes(MIB)), "100 times"),
    "too large": (zipped("a", file_size=2 * MIB, comment=bytes(40_000)), "1,048,576 bytes"),
    "too many files": (zipped(*map(str, range(101))), "101 files"),
    "too many folders": (zipped(*(f"{it}/" for it in range(301))), "list of files is too long"),
    "huge directory": (zipped("a", comment=bytes(60_000)), "list of files is too long"),
    "empty": (zipped("site/"), "no files"),
    "truncated": (zipped("a")[:-30], "not a zip"),
    "no bytes": (b"", "not a zip"),
}


@pytest.mark.parametrize(("data", "reason"), REFUSED.values(), ids=REFUSED)
def test_bad_zip_is_refused_in_bounded_memory(data, reason):
    tracemalloc.start()
    try:
        with pytest.raises(REFUSALS, match=reason):
            unpacked(data)
        assert tracemalloc.get_traced_memory()[1] < 4 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("zip64_from_bytes", [0, MIB], ids=["zip64", "ordinary"])
def test_damaged_byte_never_changes_the_site(monkeypatch, zip64_from_bytes, is_release_run):
    with monkeypatch.context() as patch:
        patch.setattr(zipfile, "ZIP64_LIMIT", zip64_from_bytes)
        data = zipped("a", "_headers")
    files = unpacked(data)
    assert list(files) == ["_headers", "a"]
    for index, mask in product(range(len(data)), (0x01, 0x40, 0xFF) if is_release_run else (0x01,)):
        damaged = bytearray(data)
        damaged[index] ^= mask
        with suppress(*REFUSALS):
            assert unpacked(damaged) == files, (index, mask)


def test_zip_without_the_passwords_of_its_project_is_refused(tmp_path):
    def scan(*names, exclude=()):
        with zipfile.ZipFile(tmp_path / "site.zip", "w") as archive:
            for name in names:
                archive.writestr(name, "")
        site = Site.via_gateway("http://127.0.0.1:1", "/shop")
        with site.scanning(tmp_path / "site.zip", exclude=exclude) as plan:
            return len(plan)

    (tmp_path / "netlify.toml").write_text('[[headers]]\nfor = "/*"\nvalues = {Basic-Auth = "ann:secret"}\n')
    with pytest.raises(BadRequest, match="is not in the zip"):
        scan("index.html")
    assert scan("index.html", exclude=["netlify.toml"]) == 1
    assert scan("index.html", "netlify.toml") == 2
