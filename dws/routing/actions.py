"""The actions, of which a request gets exactly one. The `source` of each tells where it was set.

A source is a command, or a file and line. It is "" for what follows from the stored files alone.
"""

from msgspec import Struct

from dws.access.site_rules import Redirect, Rules
from dws.routing.table import Backend


class File(Struct, frozen=True, gc=False):
    """Send a stored file with this status.

    Attributes:
        is_substitute: True if the URL does not name the file, as with a rewrite or a 404.html.
        proper_path: The file's own URL path, if the request has it in another letter case.
    """

    name: str
    status: int = 200
    is_substitute: bool = False
    source: str = ""
    proper_path: str = ""


class Listing(Struct, frozen=True, gc=False):
    """Send the entries of a folder."""

    folder: str
    source: str = "--listings"


class Forward(Struct, frozen=True, gc=False):
    """Pass the request to an app or a proxy.

    Attributes:
        path: The decoded and normalized URL path.
        raw_path: The encoded path to send in place of the visitor's, or "". `query` does the same.
        rules: The rules whose headers apply to the response.
    """

    backend: Backend
    path: str
    raw_path: str
    query: str
    rules: Rules
    source: str


class Respond(Struct, frozen=True, gc=False):
    """Send the fixed response of a rule."""

    status: int
    body: str
    source: str


class Canonical(Struct, frozen=True, gc=False):
    """Redirect to the path at which a page's relative links work, usually by adding or removing a slash."""

    path: str
    source: str = ""


class ReleaseData(Struct, frozen=True, gc=False):
    """Start or end a preview if the URL is the link to one. Nothing else in a site's releases is served."""

    source: str = ""


class NotFound(Struct, frozen=True, gc=False):
    """Send dws's own page for a URL without a file."""

    source: str = ""


class Refusal(Struct, frozen=True, gc=False):
    """Send an error status. Visitors may see the `reason`, unless a rule is its `source`."""

    status: int
    reason: str = ""
    source: str = ""


class WrongMethod(Struct, frozen=True, gc=False):
    """Name the methods that files allow."""

    source: str = ""


Action = (
    File | Listing | Forward | Redirect | Respond | Canonical | ReleaseData | NotFound | Refusal | WrongMethod
)
