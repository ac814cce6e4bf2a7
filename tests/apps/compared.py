"""A Flask and an ASGI program that tell what they were given. They know nothing of their server."""

import json
import os
from typing import Any

from flask import Flask, Response, redirect, request, url_for

DOWNLOAD = 'attachment; filename="café.pdf"'
#: What an intermediary adds, and what differs from one connection to the next.
NOT_TOLD = ("via", "forwarded", "transfer-encoding", "sec-websocket-key")

wsgi = Flask(__name__)


@wsgi.route("/told/<path:rest>", methods=["GET", "POST"])
def told(rest: str) -> dict[str, Any]:
    keys = ("SCRIPT_NAME", "PATH_INFO", "QUERY_STRING", "RAW_URI")
    return {key: request.environ[key] for key in keys} | {
        "rest": rest,
        "url": request.url,
        "cookies": request.cookies,
        "headers": sorted(field for field in request.headers if field[0].lower() not in NOT_TOLD),
        "body": request.get_data().hex(),
    }


@wsgi.get("/download")
def download() -> Any:
    answer = Response(b"0123456789", headers={"Content-Disposition": DOWNLOAD, "ETag": '"1"'})
    answer.set_cookie("name", "José")
    answer.set_cookie("seen", "1")
    return answer.make_conditional(request, accept_ranges=True, complete_length=10)


@wsgi.get("/moved")
def moved() -> Any:
    return redirect(url_for("told", rest="é", _external=True))


@wsgi.get("/stream")
def stream() -> Any:
    return iter([b"one", b"two"])


def described(scope: dict[str, Any], body: bytes = b"") -> str:
    keys = ("type", "method", "scheme", "http_version", "path", "raw_path", "query_string", "subprotocols")
    headers = sorted(field for field in scope["headers"] if field[0].decode() not in NOT_TOLD)
    return json.dumps({key: scope.get(key) for key in keys} | {"fields": headers, "body": body}, default=repr)


async def asgi(scope: dict[str, Any], receive: Any, send: Any) -> None:
    headers = [(b"content-disposition", DOWNLOAD.encode()), (b"set-cookie", b"a=\xe9"), (b"set-cookie", b"b")]
    if scope["type"] == "websocket":
        await talk(scope, receive, send)
    elif scope["type"] == "http":
        parts = [await receive()]
        while parts[-1]["more_body"]:
            parts.append(await receive())
        body = described(scope, b"".join(part["body"] for part in parts)).encode()
        if not scope["path"].endswith("/stream"):
            headers.append((b"content-length", b"%d" % len(body)))
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body[:9], "more_body": True})
        await send({"type": "http.response.body", "body": body[9:]})


async def talk(scope: dict[str, Any], receive: Any, send: Any) -> None:
    """Echoes all but three words, and prints how it ended."""
    await receive()
    chosen = scope["subprotocols"][-1] if scope["subprotocols"] else None
    await send({"type": "websocket.accept", "subprotocol": chosen, "headers": [(b"set-cookie", b"a=1")]})
    while (message := await receive())["type"] == "websocket.receive":
        match message.get("text"):
            case "scope":
                await send({"type": "websocket.send", "text": described(scope)})
            case "pid":
                await send({"type": "websocket.send", "text": str(os.getpid())})
            case "bye":
                await send({"type": "websocket.close", "code": 4000, "reason": "adiós"})
            case _:
                await send(message | {"type": "websocket.send"})
    print(f"{scope['path']} ended with {message['code']}", flush=True)
