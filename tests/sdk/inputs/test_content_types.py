"""What a name says of a page's type: registered names, whatever the suffix's case and Python's version."""

import pytest

from dws.sdk.inputs.content_types import content_type, is_text


@pytest.mark.parametrize(
    ("suffixes", "expected"),
    [
        ("html htm HTML Htm", "text/html"),
        ("css", "text/css"),
        ("js mjs cjs MJS", "text/javascript"),
        ("json map", "application/json"),
        ("webmanifest", "application/manifest+json"),
        ("txt log", "text/plain"),
        ("md markdown", "text/markdown"),
        ("ics", "text/calendar"),
        ("xml", "text/xml"),
        ("rss", "application/rss+xml"),
        ("atom", "application/atom+xml"),
        ("yaml yml", "application/yaml"),
        ("toml", "application/toml"),
        ("wasm", "application/wasm"),
        ("svg", "image/svg+xml"),
        ("png PNG", "image/png"),
        ("jpg JPG jpeg", "image/jpeg"),
        ("avif", "image/avif"),
        ("jxl", "image/jxl"),
        ("webp", "image/webp"),
        ("woff", "font/woff"),
        ("woff2", "font/woff2"),
        ("ttf", "font/ttf"),
        ("ogg oga opus", "audio/ogg"),
        ("m4a M4A", "audio/mp4"),
        ("mp3", "audio/mpeg"),
        ("m4v mp4", "video/mp4"),
        ("mkv", "video/matroska"),
        ("ts", "video/mp2t"),
        ("m3u8", "application/vnd.apple.mpegurl"),
        ("glb", "model/gltf-binary"),
        ("gltf", "model/gltf+json"),
        ("pdf", "application/pdf"),
        ("epub", "application/epub+zip"),
        ("zip", "application/zip"),
        ("7z", "application/x-7z-compressed"),
        ("zst", "application/zstd"),
        ("gz GZ tgz tar.gz js.gz", "application/gzip"),
        ("tar.br", "application/x-brotli"),
        ("deb", "application/vnd.debian.binary-package"),
        ("apk", "application/vnd.android.package-archive"),
        # There is no registered type, and browsers would unpack what is told to be a zip.
        ("whl", "application/octet-stream"),
        ("bin exe unheard-of", "application/octet-stream"),
    ],
)
def test_content_type_is_derived_from_the_suffix(suffixes: str, expected: str) -> None:
    assert {content_type(f"/a.b/c.{suffix}") for suffix in suffixes.split()} == {expected}


@pytest.mark.parametrize("name", ["/README", "/a.html/b", "/.html", "/a.", "/a.html.", "/ü"])
def test_name_without_a_suffix_has_type_octet_stream(name: str) -> None:
    assert content_type(name) == "application/octet-stream"


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("text/x-anything", True),
        ("Text/HTML; charset=latin1", True),
        ("application/json", True),
        ("application/rss+xml ; a=b", True),
        ("model/gltf+json", True),
        ("application/javascript", True),
        ("application/octet-stream", False),
        ("application/pdf", False),
        ("image/png", False),
        ("", False),
    ],
)
def test_is_text_accepts_only_textual_content_types(kind: str, expected: bool) -> None:
    assert is_text(kind) is expected
