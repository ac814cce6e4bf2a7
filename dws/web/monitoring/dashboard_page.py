"""Joins the dashboard's files into the one page that a gateway serves. The console loads them separately."""

import base64
import hashlib
import re
from pathlib import Path
from typing import Final

from dws.web.server.headers import Headers

DASHBOARD: Final = Path(__file__).with_name("dashboard")
#: Each module follows those that it imports. They end up in one scope, so their top-level names must differ.
_MODULES: Final = ("dom", "format", "chart", "tables", "panels", "feed", "gateway")
_IMPORT_OR_EXPORT: Final = re.compile(r"^(import .*\n|export )", re.MULTILINE)


def dashboard_file(name: str) -> str:
    return (DASHBOARD / name).read_text("utf-8")


def load_page() -> tuple[bytes, Headers]:
    """Return the dashboard's HTML and its headers, whose CSP allows only the page's own code and styles."""
    modules = "".join(dashboard_file(f"{name}.js") for name in _MODULES)
    script = '"use strict";\n' + _IMPORT_OR_EXPORT.sub("", modules)
    style = dashboard_file("dashboard.css")
    page = dashboard_file("index.html").replace("{{panels}}", dashboard_file("panels.html"))
    page = page.replace("{{style}}", style).replace("{{script}}", script)
    policy = (
        f"default-src 'none'; script-src {_hash_source(script)}; style-src {_hash_source(style)}; "
        "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    headers = [
        ("content-type", "text/html; charset=utf-8"),
        ("content-security-policy", policy),
        ("x-frame-options", "DENY"),
    ]
    return page.encode(), headers


def _hash_source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
