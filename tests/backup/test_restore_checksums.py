"""The detection and correction of S3 metadata that belongs to other content."""

from base64 import b64encode
from hashlib import md5, sha256
from zlib import crc32

import pytest

from dws.backup.base.manifest import BackupEntry
from dws.backup.restore_checksums import WrongChecksum, corrected, verified

CONTENT, OTHER = b"content" * 100_000, b"another" * 100_000
CRC = "x-amz-checksum-crc32"


def etag(data):
    return {"etag": md5(data).hexdigest()}


def crc(data):
    return etag(data) | {CRC: b64encode(crc32(data).to_bytes(4)).decode()}


def sha(data):
    return {"x-amz-checksum-sha256": b64encode(sha256(data).digest()).decode()}


def parts(data):
    digests = b"".join(crc32(data[at : at + 300_000]).to_bytes(4) for at in (0, 300_000, 600_000))
    return {"etag": "0" * 32 + "-3", "part-sizes": "300000*2,100000*1", CRC: f"{crc(digests)[CRC]}-3"}


def entry(extra):
    return BackupEntry("/a", "1.1", len(CONTENT), "", "", 0.0, 0, extra=extra)


def upload(extra):
    blocks = iter([CONTENT[:250_000], CONTENT[250_000:]])
    return b"".join(verified(entry(extra), blocks, is_suspect=True))


@pytest.mark.parametrize(("described", "whole"), [(etag, etag), (crc, crc), (sha, sha), (parts, crc)])
def test_only_the_checksum_of_other_content_is_corrected(described, whole):
    assert upload(described(CONTENT)) == CONTENT
    with pytest.raises(WrongChecksum):
        upload(described(OTHER))
    assert corrected(entry(described(OTHER) | {"k": "v"}), CONTENT).extra == whole(CONTENT) | {"k": "v"}


def test_part_sizes_must_add_up_to_the_size():
    with pytest.raises(WrongChecksum):
        upload({"part-sizes": "5*2"})


@pytest.mark.parametrize("extra", [etag(OTHER) | {"import": "x"}, {"etag": "0" * 32 + "-2", CRC: "AAAA-2"}])
def test_metadata_that_cannot_be_verified_is_kept(extra):
    assert upload(extra) == CONTENT
