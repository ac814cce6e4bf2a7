"""Recognizing the files that a bundler has named after their content, which browsers may cache for good.

A browser cannot be told to drop such a file, whereas a file that is not recognized costs only a conditional
request. So a name that a person might have written does not count, even if it is in fact a hash.
"""

import re
from collections.abc import Container
from typing import Final

#: Source maps are left out, because they bear the hash of their script and can change without it.
_EXTENSIONS: Final = frozenset({
    "js", "mjs", "css", "wasm", "woff", "woff2", "ttf", "otf", "eot", "png", "jpg", "jpeg", "gif", "svg",
    "webp", "avif", "ico", "mp4", "webm", "mp3", "ogg", "wav",
})  # fmt: skip
_ROLLUP_HASH: Final = r"(?![a-z_-]{8})[\w-]{8}"
#: Paths without their extension, in folders to which only a bundler writes.
_IN_BUNDLER_FOLDER: Final = re.compile(
    # Next's other folders hold service workers, or are named by a build ID, which can be a constant.
    r"/_next/static/(chunks|css|media|wasm|immutable)/"
    r"|/_app/immutable/"
    rf"|/_nuxt/([^/]+\.)?{_ROLLUP_HASH}\Z"
    # A resized image has a second hash. A remote image has only that one, which ignores its content.
    rf"|/_astro/[^/]+\.{_ROLLUP_HASH}(_[^\W_]{{1,7}})?\Z",
    re.ASCII,
)
#: Vite shares its folder with files that people have named.
_IN_VITE_FOLDER: Final = re.compile(r"/assets/[^/]+-([\w-]{8})\Z", re.ASCII)
#: Vite's default entry point. Three in four of its hashes begin with one of these letters.
_VITE_ENTRY: Final = re.compile(r"/assets/index-([BCD][\w-]{7})\.(js|css)\Z", re.ASCII)
_WORD: Final = r"([A-Za-z][hlrt]?[aeiouy][a-z]+|[AEIOUaeiou][a-z]{2,})"
_CODE: Final = r"([A-Z]{2,}\d*|[vV]?\d+)"
_ONE_OR_TWO_WORDS: Final = re.compile(rf"({_WORD}|{_CODE})([-_]?({_WORD}|{_CODE}))?")
_HEX: Final = re.compile(r"[0-9a-f]+")
#: A change between letters and digits, or of case other than after a word's initial.
_CHANGE: Final = re.compile(r"(?=[a-z][A-Z0-9]|[A-Z][0-9]|[0-9][A-Za-z]|[A-Z]{2}[a-z])")
_READABLE: Final = re.compile(
    r"[A-Za-z][aeiou][a-z]{2}|[A-Za-z][a-z][aeiou][a-z]|[AEIOU][a-z]{3}|[A-Z][aeiou][a-z]"  # a word
    r"|[BCDFGPST][hlr][aeiouy]|[a-z]OS"  # a product name, as in iOS17Pro
    r"|\d{3}|\dx\d|\dp?x\Z|[vV]\d+\Z"  # a number, a size or a version
    r"|\A([A-Z]?|[a-z]{3})([A-Z][a-z]+)+\Z"  # camel case, as in the font style XBdCnObl
)


def is_hashed_asset(path: str) -> bool:
    """Return True if Vite, Next, Astro, Nuxt or SvelteKit has put a content hash into a path of a site."""
    stem, _, extension = path.rpartition(".")
    if extension not in _EXTENSIONS:
        return False
    if _IN_BUNDLER_FOLDER.search(stem):
        return True
    if (entry := _VITE_ENTRY.search(path)) and not _ONE_OR_TWO_WORDS.fullmatch(entry[1]):
        return True
    found = _IN_VITE_FOLDER.search(stem)
    return found is not None and _looks_random(found[1], is_code=extension in ("js", "mjs", "css"))


def overrides_lifetime(added: Container[str], removed: Container[str]) -> bool:
    """Return True if the headers that a site adds to a file, or removes, decide how long it is cached."""
    return "cache-control" in added or "expires" in added or "cache-control" in removed


def _looks_random(text: str, *, is_code: bool) -> bool:
    """Return True if eight characters look like a hash. Media need more evidence, as they often have IDs."""
    changes = len(_CHANGE.findall(text))
    if _HEX.fullmatch(text):  # Vite 4
        return is_code and changes >= 3
    has_both_cases = text not in (text.lower(), text.upper())
    return has_both_cases and changes >= (2 if is_code else 3) and not _READABLE.search(text)
