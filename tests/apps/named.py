"""An ASGI app that answers requests and WebSockets with the instance's name, which is in NAME."""

import os


async def app(scope, receive, send):
    name = os.environ["NAME"]
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": name.encode()})
    elif scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (await receive())["type"] == "websocket.receive":
            await send({"type": "websocket.send", "text": name})
