"""The marked section of a `_headers` or `_redirects` file that a deploy has made from `netlify.toml`."""

from typing import Final

from dws.primitives.pasted import decode_text

SECTION_BEGIN: Final = "# Start of the rules from netlify.toml. A deploy with that file replaces them.\n"
SECTION_END: Final = "# End of the rules from netlify.toml.\n"


def split_sections(data: bytes) -> tuple[str, str, str]:
    """Return the text before, in and after the marked section."""
    before, _, rest = (decode_text(data).removesuffix("\n") + "\n" if data else "").partition(SECTION_BEGIN)
    section, _, after = rest.partition(SECTION_END)
    return before, section, after


def joined_sections(before: str, section: str, after: str) -> bytes:
    return f"{before}{SECTION_BEGIN}{section}{SECTION_END}{after}".encode()
