"""A guestbook that stores its entries in one dws page. Any number of processes, on any hosts, can serve it.

dws put examples/guestbook/site --to /
cd examples/guestbook && dws serve app guestbook:app --at /guestbook --workers 2
"""

import json
from datetime import UTC, datetime

from flask import Flask, redirect, render_template, request

import dws
from dws.apps import client

app = Flask(__name__)

# This page is under the app's own prefix, so visitors cannot download it directly.
PAGE = "/guestbook/entries.json"
NAME_MAX, TEXT_MAX, KEPT = 80, 1000, 500
TRIES = 50


def entries() -> tuple[int, list[dict[str, str]]]:
    """Return the page's version (0 if it does not exist) and its entries, newest first."""
    [stat] = client().stat([PAGE])
    # If the page changes between these two calls, the conditional put in `add` fails and is retried.
    return (stat.record.version, json.loads(client().get(PAGE))) if stat else (0, [])


def add(entry: dict[str, str]) -> None:
    """Add an entry with a conditional put, and retry if another writer changed the page first."""
    for _ in range(TRIES):
        version, there = entries()
        page = json.dumps([entry, *there][:KEPT], ensure_ascii=False).encode()
        try:
            client().put({PAGE: page}, conditions={PAGE: version})
            return
        except dws.Conflict:
            continue
    raise dws.TryAgain("too many concurrent writes; try again")


@app.get("/")
def show() -> str:
    return render_template("guestbook.html", entries=entries()[1])


@app.post("/")
def sign() -> object:
    name, text = request.form.get("name", "").strip(), request.form.get("text", "").strip()
    if not name or not text or len(name) > NAME_MAX or len(text) > TEXT_MAX:
        return render_template("guestbook.html", entries=entries()[1], name=name, text=text, wrong=True), 400
    add({"name": name, "text": text, "at": f"{datetime.now(UTC):%Y-%m-%d %H:%M}"})
    # Redirect after the POST, so that reloading the page does not sign twice.
    return redirect(request.url, 303)
