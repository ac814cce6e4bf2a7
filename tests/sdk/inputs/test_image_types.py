"""Recognizing raster images by their first bytes."""

import pytest

from dws.sdk.inputs.content_types import SIGNATURE_BYTES, UNKNOWN_TYPE, image_type


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        (b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", "image/png"),
        (b"\xff\xd8\xff\xe0\0\x10JFIF", "image/jpeg"),
        (b"GIF89a\x01\0", "image/gif"),
        (b"RIFF\n\0\0\0WEBPVP8L", "image/webp"),
        (b"\0\0\0\x1cftypavif", "image/avif"),
        (b"\0\0\0\x0cJXL \r\n\x87\n", "image/jxl"),
        (b"BM:\0\0\0\0\0\0\x006\0\0\0(\0\0\0", "image/bmp"),
        (b"\0\0\x01\0\x01\0\x10\x10\0\0\x01\0", "image/vnd.microsoft.icon"),
        (b"BMW makes cars and motorcycles", UNKNOWN_TYPE),
        (b"RIFF\n\0\0\0WAVEfmt ", UNKNOWN_TYPE),
        (b'<svg xmlns="http://www.w3.org/2000/svg">', UNKNOWN_TYPE),
        (b"<!doctype html>GIF89a", UNKNOWN_TYPE),
        (b"", UNKNOWN_TYPE),
    ],
)
def test_only_raster_images_are_recognized(start: bytes, expected: str) -> None:
    assert image_type(start[:SIGNATURE_BYTES]) == expected
