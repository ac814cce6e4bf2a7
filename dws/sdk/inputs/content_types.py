"""Guesses a page's media type from its name or, for an image without a suffix, from its first bytes.

The result does not depend on the host's mime.types. A compressed file gets the type of its compression
format.
"""

import mimetypes
import re
from functools import lru_cache
from posixpath import splitext
from typing import Final

UNKNOWN_TYPE: Final = "application/octet-stream"

# Types that Python's table lacks, gets wrong, or has only in some versions. Registered names are used where
# browsers support them. Browsers run scripts and modules only with a JavaScript type, whatever their suffix.
_WEB_TYPES: Final = {
    "text/html": "html htm shtml",
    "text/javascript": "js mjs cjs jsx",
    "text/plain": "txt text asc log conf cfg ini diff patch md5 sha1 sha256 sha512",
    "text/markdown": "md markdown",
    "text/x-rst": "rst",
    "text/calendar": "ics",
    "text/vcard": "vcf vcard",
    "text/turtle": "ttl",
    "text/cache-manifest": "appcache",
    "application/json": "json map topojson",
    "application/ld+json": "jsonld",
    "application/geo+json": "geojson",
    "application/manifest+json": "webmanifest",
    "application/x-ndjson": "ndjson jsonl",
    "application/x-ipynb+json": "ipynb",
    "application/yaml": "yaml yml",
    "application/toml": "toml",
    "application/sql": "sql",
    "application/xml": "xsd xsl",
    "application/xml-dtd": "dtd",
    "application/xhtml+xml": "xhtml xht",
    "application/xslt+xml": "xslt",
    "application/rss+xml": "rss",
    "application/atom+xml": "atom",
    "application/rdf+xml": "rdf owl",
    "application/gpx+xml": "gpx",
    "application/dash+xml": "mpd",
    "application/vnd.google-earth.kml+xml": "kml",
    "application/vnd.google-earth.kmz": "kmz",
    "application/wasm": "wasm",
    "image/webp": "webp",
    "image/avif": "avif",
    "image/jxl": "jxl",
    "image/apng": "apng",
    "image/vnd.microsoft.icon": "ico cur",
    "image/vnd.adobe.photoshop": "psd",
    "image/vnd.djvu": "djvu djv",
    "font/ttf": "ttf",
    "font/otf": "otf",
    "font/collection": "ttc",
    "font/woff": "woff",
    "font/woff2": "woff2",
    "application/vnd.ms-fontobject": "eot",
    "audio/ogg": "ogg oga opus spx",
    "audio/mp4": "m4a m4b",
    "audio/flac": "flac",
    "audio/wav": "wav",
    "audio/webm": "weba",
    "audio/matroska": "mka",
    "audio/midi": "mid midi",
    "video/mp4": "mp4 m4v",
    "video/ogg": "ogv",
    "video/webm": "webm",
    "video/matroska": "mkv",
    "video/mp2t": "ts m2ts",
    "video/3gpp": "3gp 3gpp",
    "video/3gpp2": "3g2 3gpp2",
    "video/x-flv": "flv",
    "video/x-ms-wmv": "wmv",
    "model/gltf+json": "gltf",
    "model/gltf-binary": "glb",
    "model/obj": "obj",
    "model/mtl": "mtl",
    "model/stl": "stl",
    "model/vnd.usdz+zip": "usdz",
    "application/rtf": "rtf",
    "application/epub+zip": "epub",
    "application/x-mobipocket-ebook": "mobi",
    "application/vnd.openxmlformats-officedocument.wordprocessingml.document": "docx",
    "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet": "xlsx",
    "application/vnd.openxmlformats-officedocument.presentationml.presentation": "pptx",
    "application/vnd.oasis.opendocument.text": "odt",
    "application/vnd.oasis.opendocument.spreadsheet": "ods",
    "application/vnd.oasis.opendocument.presentation": "odp",
    "application/vnd.oasis.opendocument.graphics": "odg",
    "application/vnd.apache.parquet": "parquet",
    "application/vnd.sqlite3": "sqlite sqlite3",
    "application/gzip": "gz tgz svgz",
    "application/x-bzip2": "bz2 tbz2",
    "application/x-xz": "xz txz",
    "application/zstd": "zst",
    "application/x-brotli": "br",
    "application/x-lz4": "lz4",
    "application/x-compress": "z",
    "application/x-7z-compressed": "7z",
    "application/vnd.rar": "rar",
    "application/java-archive": "jar war",
    "application/vnd.android.package-archive": "apk",
    "application/vnd.debian.binary-package": "deb udeb",
    "application/x-redhat-package-manager": "rpm",
    "application/x-apple-diskimage": "dmg",
    "application/x-iso9660-image": "iso",
    "application/x-xpinstall": "xpi",
    "application/x-bittorrent": "torrent",
    "application/x-x509-ca-cert": "crt pem der",
    "application/pkix-cert": "cer",
    "application/pkix-crl": "crl",
    "application/pgp-signature": "sig",
}
_TYPES: Final = mimetypes.MimeTypes().types_map[True] | {
    "." + suffix: kind for kind, suffixes in _WEB_TYPES.items() for suffix in suffixes.split()
}

#: The types that can be guessed, and that a browser may open as a document with scripts.
SCRIPTABLE_TYPES: Final = frozenset(
    kind for kind in _TYPES.values() if kind.endswith(("/html", "/xml", "+xml", "/rfc822"))
)

# Textual types outside text/*, which may carry a charset parameter.
_TEXT_TYPES: Final = frozenset(
    {"application/json", "application/xml", "application/javascript", "application/x-javascript"}
)

#: The signatures of raster images. Formats that can run scripts, such as SVG and HTML, must never be added.
_IMAGE_SIGNATURES: Final = {
    "image/png": rb"\x89PNG\r\n\x1a\n",
    "image/jpeg": rb"\xff\xd8\xff",
    "image/gif": rb"GIF8[79]a",
    "image/webp": rb"RIFF.{4}WEBPVP8",
    "image/avif": rb".{4}ftypavi[fs]",
    "image/jxl": rb"\x00\x00\x00\x0cJXL \r\n\x87\n",
    "image/bmp": rb"BM.{4}\x00{4}.{4}[\x0c\x28\x38\x6c\x7c]\x00{3}",
    "image/vnd.microsoft.icon": rb"\x00\x00\x01\x00[^\x00]\x00.{3}\x00[\x00\x01]\x00",
}
#: The number of bytes that `image_type` needs.
SIGNATURE_BYTES: Final = 32


def has_suffix(name: str) -> bool:
    return bool(splitext(name)[1])


def image_type(start: bytes) -> str:
    """Return the media type of a raster image that begins with these bytes, or UNKNOWN_TYPE."""
    matching = (kind for kind, pattern in _IMAGE_SIGNATURES.items() if re.match(pattern, start, re.DOTALL))
    return next(matching, UNKNOWN_TYPE)


def content_type(name: str) -> str:
    """Return the media type for the suffix of `name`, ignoring case."""
    if name.rpartition("/")[2] == "apple-app-site-association":
        return "application/json"  # Apple requires this type and does not allow a suffix
    return _TYPES.get(splitext(name)[1].lower(), UNKNOWN_TYPE)


def bare_type(content_type: str) -> str:
    """Return the lowercase media type without parameters: `Text/HTML; charset=utf-8` gives `text/html`."""
    return content_type.partition(";")[0].strip().lower()


@lru_cache(256)
def is_text(content_type: str) -> bool:
    """Return True for text, JavaScript, JSON and XML types, for which a `charset` parameter is safe."""
    kind = bare_type(content_type)
    return kind.startswith("text/") or kind.endswith(("+xml", "+json")) or kind in _TEXT_TYPES
