"""A webhook server and an SMTP server on loopback. Each records what it gets, and is a context manager."""

import asyncio
import email
import email.policy
import json
import threading
from dataclasses import dataclass
from email.message import EmailMessage, Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from aiosmtpd.smtp import SMTP


@dataclass
class Request:
    method: str
    path: str
    headers: Message
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)


class Webhook:
    """Answers with `status`, `headers` and `body` after `delay_s`. A test may change them at any time."""

    def __init__(self, status=200, headers=None, body=b"ok", delay_s=0.0, tls=None):
        self.status, self.headers, self.body, self.delay_s = status, headers or {}, body, delay_s
        self.requests: list[Request] = []
        self._closed = threading.Event()
        webhook = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                request = Request(self.command, self.path, self.headers, content)
                status, headers, body = webhook.answer(request)
                webhook.requests.append(request)
                if webhook._closed.wait(webhook.delay_s):
                    return
                self.send_response(status)
                for name, value in {"Content-Length": str(len(body)), **headers}.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_PUT = do_CONNECT = do_POST

            def log_message(self, *_):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if tls:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.address = f"127.0.0.1:{self._server.server_port}"
        self.url = f"{'https' if tls else 'http'}://{self.address}/hook"

    def answer(self, request):
        return self.status, self.headers, self.body

    @property
    def messages(self) -> list[dict]:
        """The JSON bodies so far. They have the fields of `Message`, and `subject` and `text`."""
        return [request.json for request in self.requests if request.body]

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self._closed.set()
        self._server.shutdown()
        self._server.server_close()


class Mailbox:
    """Answers each mail with `reply`. `options` are those of aiosmtpd's `SMTP`."""

    def __init__(self, reply="250 OK", **options):
        self.reply = reply
        self.mails: list[EmailMessage] = []
        self._loop = loop = asyncio.new_event_loop()
        self._server = loop.run_until_complete(
            loop.create_server(lambda: SMTP(self, hostname="test", loop=loop, **options), "127.0.0.1", 0)
        )
        self._thread = threading.Thread(target=loop.run_forever, daemon=True)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        self.url = f"mailto://{self.address}?from=dws@example.com&to=ops@example.com"

    async def handle_DATA(self, server, session, envelope):
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return self.reply

    @property
    def texts(self) -> list[str]:
        """The subject and the body of each mail so far."""
        return [f"{mail['Subject']}\n{mail.get_content()}" for mail in self.mails]

    def __enter__(self):
        self._thread.start()
        return self

    async def _close(self):
        self._server.close()
        sessions = asyncio.all_tasks() - {asyncio.current_task()}
        for session in sessions:
            session.cancel()
        await asyncio.gather(*sessions, return_exceptions=True)

    def __exit__(self, *_):
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
