"""A guestbook whose entries are a page of the cluster. Any number of processes may serve it, on any hosts.

dws put examples/guestbook/site --to /
cd examples/guestbook && dws serve app guestbook:app --at /guestbook --workers 2
"""

import json
from datetime import UTC, datetime

from flask import Flask, redirect, render_template, request

import dws
from dws.apps import client

app = Flask(__name__)

# Below the app's own prefix, so that it is shown by the app alone.
PAGE = "/guestbook/entries.json"
NAME_MAX, TEXT_MAX, KEPT = 80, 1000, 500
TRIES = 50


def entries() -> tuple[int, list[dict[str, str]]]:
    """The version of the page, 0 if there is none, and what it says, newest first."""
    [stat] = client().stat([PAGE])
    # If it is replaced in between, this version is no longer the one that `add` may replace.
    return (stat.record.version, json.loads(client().get(PAGE))) if stat else (0, [])


def add(entry: dict[str, str]) -> None:
    """Put the page with one entry more, unless somebody was faster: then again, with theirs."""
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
    # The browser asks for the page anew, so a reload does not sign twice.
    return redirect(request.url, 303)
