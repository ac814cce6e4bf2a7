"""An app for the tests that start real processes. It is served as `tried:app`."""

import os
import threading
import time
from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Any

PART = b"0123456789abcdef" * 4096
EVENT = b"data: hello\n\n"


def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    what, _, value = environ["PATH_INFO"].strip("/").partition("/")
    if what == "fails":
        raise RuntimeError("as it was told to")
    if what == "sleeps":
        time.sleep(float(value))
    if what == "large":
        start_response("200 OK", [("Content-Type", "application/octet-stream")])
        return (PART for _ in range(int(value)))
    if what == "events":
        start_response("200 OK", [("Content-Type", "text/event-stream; charset=utf-8")])
        return events()
    if what == "breaks":
        start_response("200 OK", [])
        return breaking()
    if what == "takes":
        digest, size = sha256(), 0
        while part := environ["wsgi.input"].read(1 << 16):
            digest.update(part)
            size += len(part)
        body = f"{size} {digest.hexdigest()}"
    elif what == "address":
        body = environ["REMOTE_ADDR"]
    elif what == "scheme":
        body = environ["wsgi.url_scheme"]
    else:
        body = f"{os.getpid()} {environ['REQUEST_METHOD']} {environ['SCRIPT_NAME']} {environ['PATH_INFO']}"
    start_response("200 OK", [("Content-Type", "text/plain"), ("Set-Cookie", "a=1"), ("Set-Cookie", "b=2")])
    return [body.encode()]


def events() -> Iterable[bytes]:
    yield EVENT
    threading.Event().wait()


def breaking() -> Iterable[bytes]:
    yield PART
    raise RuntimeError("in the midst of an answer")
