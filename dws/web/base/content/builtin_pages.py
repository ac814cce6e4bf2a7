"""Built-in HTML pages and their headers. The pages are small and load no external resources."""

import html
from typing import Final

from dws.primitives.printable import printable
from dws.web.server.headers import ALLOW, ANY_ORIGIN, NO_STORE, NOSNIFF, Headers

JSON: Final = ("content-type", "application/json")
_HTML: Final = ("content-type", "text/html; charset=utf-8")
_POLICY: Final = ("content-security-policy", "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'")

#: Headers for the built-in pages, which describe the current state and must not be cached.
PAGE_HEADERS: Final[Headers] = [_HTML, NO_STORE, ANY_ORIGIN, NOSNIFF, _POLICY]
JSON_HEADERS: Final[Headers] = [JSON, NO_STORE, ANY_ORIGIN, NOSNIFF]
#: Clear-Site-Data does not clear the memory cache of Chromium's renderer process (crbug.com/364634040). A
#: cross-origin isolated page makes the tab leave that process. These headers have no effect on a redirect.
SWITCH_HEADERS: Final[Headers] = [
    _HTML,
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-embedder-policy", "require-corp"),
    ("referrer-policy", "no-referrer"),
]

RETRY_AFTER: Final = ("retry-after", "1")
#: Other origins may only read. A site must not be able to use a visitor's browser to write to a cluster that
#: only the visitor can reach.
PREFLIGHT: Final[Headers] = [
    ALLOW,
    ANY_ORIGIN,
    ("access-control-allow-methods", "GET, HEAD"),
    ("access-control-allow-headers", "*"),
    ("access-control-max-age", "86400"),
]

_CODE_MAX_CHARS: Final = 200
_DASHBOARD: Final = '<a href="/_dws/">Cluster dashboard</a>'

_STYLE: Final = """\
:root{color-scheme:light dark}
body{font:1rem/1.6 system-ui,sans-serif;max-width:40rem;margin:12vh auto;padding:0 1.25rem}
h1{font-size:1.6rem;line-height:1.25;margin:0 0 1rem}
p{margin:.8rem 0}
code,pre{font-family:ui-monospace,monospace;font-size:.9em;background:rgba(127,127,127,.15);border-radius:.3rem}
code{padding:.1em .3em;overflow-wrap:anywhere}
pre{padding:.8rem 1rem;overflow-x:auto}
pre code{padding:0;background:none}
footer{margin-top:2.5rem;font-size:.85rem;opacity:.75}
"""


def page(title: str, body: str, footer: str = "") -> str:
    """Render a complete HTML page. `title` is plain text; `body` and `footer` are HTML."""
    title = html.escape(title)
    foot = f"<footer>{footer}</footer>\n" if footer else ""
    return (
        f'<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>{title}</title>\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<style>\n{_STYLE}</style>\n</head>\n<body>\n<main>\n<h1>{title}</h1>\n{body}\n</main>\n{foot}"
        "</body>\n</html>\n"
    )


def code(text: str) -> str:
    """Render text as a <code> element, truncated, with invisible and bidirectional characters escaped."""
    truncated = text if len(text) <= _CODE_MAX_CHARS else text[:_CODE_MAX_CHARS] + "…"
    return f"<code>{html.escape(printable(truncated))}</code>"


def not_found(name: str) -> str:
    body = (
        f"<p>There is no file {code(name)} on this cluster.</p>\n"
        "<p>File names must match exactly, including case and spaces. A directory URL serves its "
        f"{code('index.html')}, if it has one.</p>"
    )
    return page("Not found", body, _DASHBOARD)


#: The visitors of a domain are not the operator, so its 404 page says nothing about dws.
NOT_ON_DOMAIN: Final = page("Not found", "<p>This site has no page at this address.</p>")


def switching_release(location: str) -> str:
    """Render the page through which a browser enters or leaves a preview. Send it with SWITCH_HEADERS."""
    script = "<script>location.replace(document.links[0].href + location.hash)</script>"
    return page("Loading", f'<p><a href="{html.escape(location)}">Continue to the site</a></p>{script}')


def not_in_release(path: str) -> str:
    name = f"{path}index.html" if path.endswith("/") else path
    body = (
        f"<p>This release of the site has no file {code(name)}.</p>\n"
        "<p>File names must match exactly, including case and spaces. "
        f"Only {code('dws deploy')} can add files to this site.</p>"
    )
    return page("Not found", body, _DASHBOARD)


def refused(reason: str) -> str:
    """Render the page for an invalid URL, or without a reason that for a URL which a rule blocks."""
    if not reason:
        return page("Not available", "<p>This URL is not available.</p>")
    return page("Invalid URL", f"<p>{html.escape(reason[0].upper() + reason[1:])}.</p>")


def unavailable(reason: str, *, links_dashboard: bool = False) -> str:
    """Render a 503 page that gives the reason and asks the visitor to retry."""
    body = f"<p>{html.escape(reason)}</p>\n<p>Please try again in a moment.</p>"
    return page("Service unavailable", body, _DASHBOARD if links_dashboard else "")


def empty(gateway: str = "") -> str:
    """Render the welcome page of an empty cluster. `gateway` is the URL to use in the upload example."""
    put = f"curl -L -T index.html {gateway or 'http://THIS-HOST'}/index.html"
    body = (
        "<p>The cluster is running, but has no files yet. Upload a directory:</p>\n"
        "<pre><code>dws put site/ --to /</code></pre>\n"
        "<p>Or upload a single file without installing anything:</p>\n"
        f"<pre><code>{html.escape(put)}</code></pre>\n"
        f"<p>Then reload this page to see your {code('/index.html')}.</p>"
    )
    return page("Nothing here yet", body, _DASHBOARD)


def no_index(pages: int) -> str:
    """Render the root page of a cluster that has pages but no /index.html."""
    count = "1 file" if pages == 1 else f"{pages:,} files"
    body = (
        f"<p>This cluster holds {count}, but no {code('/index.html')} to show here.</p>\n"
        "<p>Request a file by its name, or list all files:</p>\n<pre><code>dws ls</code></pre>"
    )
    return page("No front page", body, _DASHBOARD)
