"""WebSockets through a gateway that redirects, with HTTPS and a private prefix: how they open and end."""

import asyncio
import os
import signal
import ssl
import time
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus

from dws.auth.keyring import Keyring
from dws.auth.tokens import Grant, issue
from tests.apps.served import ServedApp
from tests.support import chromium
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.protocols import HTTP2, flags_for

pytestmark = pytest.mark.slow

CHAT = """
const [url, done] = arguments, seen = [], socket = new WebSocket(url, ["one", "two"]);
socket.onopen = () => { socket.send("José"); socket.send(new Uint8Array(3e6)); socket.send("bye"); };
socket.onmessage = ({data}) => seen.push(data.size ?? data);
socket.onerror = () => done([...seen, "failed"]);
socket.onclose = ({code, reason}) => done([socket.protocol, ...seen, code, reason]);
"""


class Visitors:
    def __init__(self, runner: asyncio.Runner, gateway: str, certificate: Path) -> None:
        self.url = gateway.replace("https", "wss")
        self.run = runner.run
        self._tls = ssl.create_default_context(cafile=certificate)
        self._tls.check_hostname = False

    def open(self, path: str, token: str = "", **options: Any) -> ClientConnection:
        url = self.url.replace("//", f"//name:{token}@") if token else self.url
        opening = connect(url + path, ssl=self._tls, proxy=None, open_timeout=None, **options)
        return self.run(asyncio.wait_for(opening, WITHIN_S))

    def status(self, path: str, token: str = "", **options: Any) -> int:
        try:
            self.run(self.open(path, token, **options).close())
        except InvalidStatus as refusal:
            return refusal.response.status_code
        return 101

    def close_code(self, websocket: ClientConnection) -> int | None:
        self.run(asyncio.wait_for(websocket.wait_closed(), WITHIN_S))
        return websocket.close_code


def chat_in_chromium(profile: Path, page: str, url: str) -> Any:
    with chromium.start(profile, flags=["--ignore-certificate-errors"]) as browser:
        browser.set_script_timeout(WITHIN_S)
        browser.get(page)
        return browser.execute_async_script(CHAT, url)


def test_websockets_relay_messages_check_access_and_report_close_codes(tmp_path: Path) -> None:
    flags = ["--keys", "--set", "private=/chat/staff/", *flags_for(HTTP2, tmp_path)]
    with (
        launch(tmp_path / "data", *flags, layout=SupervisedCluster, webservers=1, copies=1) as cluster,
        ServedApp(
            cluster, tmp_path / "log", "compared:asgi", "/chat", "--name", "chat", "--threads", "1"
        ) as app,
        asyncio.Runner() as runner,
    ):
        visitors = Visitors(runner, cluster.gateway, tmp_path / "one.pem")
        until(lambda: visitors.status("/chat/") == 101, "the app is found")
        cluster.admin.put({"/index.html": b"<title>Chat</title>"})
        seen = chat_in_chromium(tmp_path / "profile", f"{cluster.gateway}/", f"{visitors.url}/chat/")
        assert seen == ["two", "José", 3_000_000, 4000, "adiós"]

        token = issue(
            Grant(write=(), read=("/chat/",), until=time.time() + 3600), Keyring(cluster.keys).secrets()[0]
        )
        assert visitors.status("/chat/staff/") == 401
        assert visitors.status("/chat/staff/", token, origin=cluster.gateway) == 101
        assert visitors.status("/chat/staff/", token, origin="https://other.test") == 403

        broken = visitors.open("/chat/broken")
        broken.transport.abort()
        visitors.close_code(broken)
        until(lambda: "/chat/broken ended with 1006" in app.output, "the app hears of the break")

        orphan = visitors.open("/chat/")
        runner.run(orphan.send("pid"))
        os.kill(int(runner.run(orphan.recv())), signal.SIGKILL)
        assert visitors.close_code(orphan) == 1006
        until(lambda: visitors.status("/chat/") == 101, "another process is there")

        more_than_its_room = [visitors.open("/chat/") for _ in range(8)]
        cluster.admin.drain("chat")
        assert {visitors.close_code(each) for each in more_than_its_room} == {1012}
