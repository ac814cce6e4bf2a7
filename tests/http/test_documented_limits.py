"""The limits in docs/reference/http.md are those of the code."""

import re
from pathlib import Path

from dws.auth import tokens
from dws.gateway.content import bodies
from dws.http import uploads
from dws.http.monitoring import routes
from dws.httpd import parser, server, writer
from dws.protocol.limits import CACHE_BYTES, KIB, MIB, NAME_MAX_BYTES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference/http.md"
UNITS = {"KiB": KIB, "MiB": MIB}
UPLOADS = uploads.UploadBounds()
#: The first words of each table row, and the value that the row must state.
LIMITS = {
    "Size of the request line": parser.HEAD_MAX_BYTES,
    "Length of a page name": NAME_MAX_BYTES,
    "Length of a token": tokens.TOKEN_MAX_CHARS,
    "Pause in a request body": UPLOADS.body.idle_s,
    "Time for the first MiB": UPLOADS.body.small_s,
    "Time for each further MiB": UPLOADS.body.mib_s,
    "Writes waiting": UPLOADS.calls,
    "Concurrent large": UPLOADS.streams,
    "Upload data buffered": UPLOADS.collected_bytes,
    "Time in which a client accepts no": writer.STALLED_S,
    "Time to finish responses": server._GRACE_S,
    "Open dashboards": routes.SUBSCRIBERS_MAX,
    "Memory for the cache": CACHE_BYTES,
    "Large pages streamed": bodies.STREAMS_MAX,
}


def test_the_tables_of_limits_match_the_code() -> None:
    section = PAGE.read_text("utf-8").partition("\n## Limits\n")[2]
    rows = re.findall(r"^\| (.+?) \| (\d[\d,]*)(?: (\w+))? \|", section, re.M)
    documented = {
        next((start for start in LIMITS if text.startswith(start)), text): (
            int(number.replace(",", "")) * UNITS.get(unit, 1)
        )
        for text, number, unit in rows
    }
    assert documented == LIMITS
