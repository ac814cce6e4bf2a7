"""A WSGI app that counts each account's visits in its group's own database. See docs/guides/apps.md."""

import os
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from urllib.parse import parse_qs
from wsgiref.types import StartResponse, WSGIEnvironment

DATABASE = os.environ["DATABASE"]


def app(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    account = parse_qs(environ["QUERY_STRING"]).get("account", ["guest"])[0]
    with closing(sqlite3.connect(DATABASE)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS visits (account TEXT)")
        database.execute("INSERT INTO visits VALUES (?)", [account])
        [count] = database.execute("SELECT count(*) FROM visits WHERE account = ?", [account]).fetchone()
    start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [f"visit {count} of {account}, stored in {DATABASE}\n".encode()]
