"""The console's own page, scripts and styles. They are the same for everyone, and need no credential."""

import hashlib
from pathlib import Path
from typing import Final

from dws.web.console.requests.responses import ISOLATED
from dws.web.server.exchange import Exchange
from dws.web.sites.monitoring.dashboard_page import DASHBOARD, dashboard_file

_DIRECTORY: Final = Path(__file__).with_name("static")
_TYPES: Final = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
#: With Trusted Types and no policy, the browser refuses every API that turns a string into markup.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
    " media-src 'self'; frame-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
    " require-trusted-types-for 'script'; trusted-types 'none'"
)


class Assets:
    """The files, which are read once. Raises OSError."""

    def __init__(self) -> None:
        page = (
            (_DIRECTORY / "index.html")
            .read_text("utf-8")
            .replace("{{panels}}", dashboard_file("panels.html"))
        )
        self._files = {"/": ("text/html", page.encode())}
        for prefix, directory in (("/static/", _DIRECTORY), ("/static/dashboard/", DASHBOARD)):
            for path in directory.rglob("*"):
                if path.suffix in _TYPES:
                    self._files[f"{prefix}{path.relative_to(directory)}"] = (
                        _TYPES[path.suffix],
                        path.read_bytes(),
                    )

    def __contains__(self, path: str) -> bool:
        return path in self._files

    def send(self, request: Exchange) -> None:
        kind, content = self._files[request.path]
        etag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
        headers = [
            *ISOLATED, ("content-type", f"{kind}; charset=utf-8"), ("content-security-policy", _POLICY),
            ("cache-control", "no-cache"), ("etag", etag),
        ]  # fmt: skip
        if request.headers.get("if-none-match") == etag:
            request.response_empty(304, headers)
        else:
            request.response_bytes(200, headers, content)
