"""Normalizing URL paths and mapping them to page names, without checking that the pages exist."""

from typing import Final, NamedTuple

from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.names import is_reserved_name, parse_version, site_name_error
from dws.protocol.releases import FRONT_PAGES, state_name

#: Every folder is served by the same file names as a site's front page.
INDEXES: Final = FRONT_PAGES
INDEX: Final = INDEXES[0]
HEADERS: Final = "_headers"
NETLIFY_TOML: Final = "netlify.toml"
#: The name suffix of the page that records a site's active release.
STATE: Final = state_name("")
_NOT_FOUND: Final = "404.html"
#: The maximum number of directories above a missing page that are searched for a 404.html.
NOT_FOUND_DEPTH: Final = 32
#: The file name suffix of a precompressed page, by encoding.
SUFFIXES: Final = {"br": ".br", "zstd": ".zst", "gzip": ".gz"}
_COMPRESSED: Final = tuple(SUFFIXES.values())
#: Why a URL with bytes that are not UTF-8 names no page, although it is decoded to a valid name.
NOT_UTF8: Final = "is not valid UTF-8"
HEALTH: Final = "/health"
LIVE: Final = "/_dws/livez"
READY: Final = "/_dws/readyz"
#: Tells an uptime checker whether `dws doctor` finds problems anywhere in the cluster.
DOCTOR: Final = "/_dws/doctorz"
#: A gateway runs `dws doctor` and `dws host ls` here, for an admin access key. The paths are below the
#: tunnel's, so that a reverse proxy needs only one rule.
DOCTOR_REPORT: Final = "/_dws/tunnel/doctor"
#: The query of DOCTOR_REPORT that cuts the slow checks short.
QUICK_QUERY: Final = "quick"
HOSTS_REPORT: Final = "/_dws/tunnel/hosts"
#: Returns the digest of the alert URL in the header SEALED_URL_FIELD, which is sealed and in base64.
ALERT_DIGEST: Final = "/_dws/tunnel/alert-digest"
SEALED_URL_FIELD: Final = "x-dws-sealed-url"
#: Returns a page of `dws logs`. The query is a percent-encoded `LogRequest` in JSON.
LOGS: Final = "/_dws/tunnel/logs"
REPORTS: Final = (DOCTOR_REPORT, HOSTS_REPORT, ALERT_DIGEST, LOGS)
METRICS: Final = "/_dws/metrics"
VERSIONS: Final = "/_dws/version/"
WHY: Final = "/_dws/why/"
#: A reverse proxy asks here whether to order a certificate. It cannot send a token.
TLS_ASK: Final = "/_dws/tls/ask"
#: Health checks never require a token.
HEALTH_PATHS: Final = frozenset({HEALTH, LIVE, READY, DOCTOR})


class VersionPath(NamedTuple):
    """A parsed /_dws/version/ URL, which permanently identifies one version of a page."""

    cluster: str
    version: int
    name: str


def normalize_path(path: str) -> str:
    """Return `path` without `.` and `..` segments (RFC 3986, 5.2.4) and without repeated slashes."""
    if path.startswith("/") and "//" not in path and "/." not in path:
        return path
    segments: list[str] = []
    parts = path.split("/")
    for part in parts:
        if part == "..":
            del segments[-1:]
        elif part not in ("", "."):
            segments.append(part)
    is_directory = bool(segments) and parts[-1] in ("", ".", "..")
    return "/" + "/".join(segments) + ("/" if is_directory else "")


def parse_version_path(path: str) -> VersionPath | None:
    """Parse `/_dws/version/CLUSTER/EPOCH.COUNTER/name`, or return None if the path is invalid."""
    cluster, _, rest = path.removeprefix(VERSIONS).partition("/")
    text, _, name = rest.partition("/")
    name = f"/{name}"
    try:
        return None if page_name_error(name) else VersionPath(cluster, parse_version(text[:32]), name)
    except ValueError:
        return None


def names_read_by(path: str) -> tuple[str, ...]:
    """Return the names that need read permission: `path`, and the page in a URL like /_dws/why/PAGE."""
    if path.startswith(WHY):
        return path, path[len(WHY) - 1 :]
    if path.startswith(VERSIONS):
        # Even if the URL is invalid, treat the part after the version as a page name.
        return path, "/" + "/".join(path.removeprefix(VERSIONS).split("/")[2:])
    return (path,)


def name_of(path: str) -> str:
    """Return the name of the page that a path stands for: that of a folder is its index page."""
    return path + INDEX if path.endswith("/") else path


def candidates(name: str) -> list[str]:
    """Return the names of the pages that could be served for a name or directory, best first."""
    names = [name + index for index in INDEXES] if name.endswith("/") else [name, f"{name}.html"]
    return [each for each in names if not page_name_error(each) and not is_rules_file(each)]


def not_found_pages(root: str, path: str) -> list[str]:
    """Return the possible 404.html pages for a path, from the nearest directory up to the site's root."""
    names: list[str] = []
    directory = path.rpartition("/")[0]
    while directory and len(names) < NOT_FOUND_DEPTH:
        if not page_name_error(name := f"{root}{directory}/{_NOT_FOUND}"):
            names.append(name)
        directory = directory.rpartition("/")[0]
    return [*names, f"{root}/{_NOT_FOUND}"]


def uncompressed(name: str) -> str:
    """Strip a compression suffix from a name: `/app.js.br` becomes `/app.js`."""
    return name.rpartition(".")[0] if name.endswith(_COMPRESSED) else name


def is_rules_file(name: str) -> bool:
    """Return True for `_headers`, `_redirects` or `netlify.toml` in any folder. These are never served."""
    is_own = "/_" in name and uncompressed(name).endswith((f"/{HEADERS}", "/_redirects"))
    return is_own or is_netlify_toml(name)


def is_netlify_toml(name: str) -> bool:
    """Return True for a `netlify.toml` in any letter case, also precompressed or with an editor's `.txt`."""
    name = name.lower()
    return NETLIFY_TOML in name and uncompressed(name).removesuffix(".txt").endswith(f"/{NETLIFY_TOML}")


def is_reserved(path: str) -> bool:
    """Return True if the path belongs to dws itself rather than to a site."""
    return path == HEALTH or is_reserved_name(path)


def is_content(path: str) -> bool:
    """Return True if the path can name a page: it belongs to a site, or is a version URL."""
    return not is_reserved(path) or path.startswith(VERSIONS)


def page_name_error(name: str) -> str | None:
    """Return the reason why `name` is not a valid page name, or None if it is valid."""
    return site_name_error(name)


def name_error_status(name: str) -> int:
    """Return the HTTP status for an invalid page name: 414 if it is too long, otherwise 400."""
    return 414 if len(name.encode("utf-8", "replace")) > NAME_MAX_BYTES else 400
