"""frames.md against the code: every layout, every kind, every byte of the examples; and the client that
was written from it.

A layout of the document is made into a `struct` format, which must be the module's own.
"""

import json
import re
import shutil
import signal
import struct
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest
import zmq

from patterns import heartbeat, jobs, request_reply
from patterns.easy import Service
from patterns.heartbeat import Beater
from patterns.jobs import Dispatcher
from patterns.mutex import coordinator, interface, ricart_agrawala, token_ring
from patterns.request_reply import Replier, Requester

ROOT = Path(__file__).resolve().parents[2]
TEXT = (ROOT / "docs" / "reference/frames.md").read_text("utf-8")
MODULES = {"request_reply": request_reply, "heartbeat": heartbeat, "jobs": jobs, "mutex": interface}
CODES = {"u8": "B", "u16": "H", "u32": "I", "u64": "Q", "u128": "16s", "16 bytes": "16s"}
SIZES = {"B": 1, "H": 2, "I": 4, "Q": 8, "16s": 16}
REALM, PEER, BODY = b"R" * 16, b"P" * 16, b"hello"


def section(name: str) -> str:
    return TEXT.partition(f"\n## {name}\n")[2].partition("\n## ")[0]


@pytest.mark.parametrize("name", MODULES)
def test_documented_header_layout_matches_the_code(name: str) -> None:
    module = MODULES[name]
    rows = re.findall(r"^\| (\d+) \| (.*?) ?\| (.+) \|$", section(name), re.M)
    *fields, (end, no_type, _) = rows
    codes = [CODES[type_] for _, type_, _ in fields]
    assert ">" + "".join(codes) == module.HEADER.format
    assert [int(at) for at, *_ in fields] == [sum(map(SIZES.get, codes[:n])) for n in range(len(codes))]
    assert (int(end), no_type) == (module.HEADER_BYTES, "")
    assert fields[0][2] == f"signature 0x{module.SIGNATURE:X}"
    assert fields[1][2] == f"version {module.VERSION}"


@pytest.mark.parametrize("module", [coordinator, ricart_agrawala, token_ring])
def test_documented_message_kinds_match_the_code(module: ModuleType) -> None:
    name = module.__name__.rpartition(".")[2]
    [kinds] = re.findall(rf"^\| \[{name}\]\(.+?\) \| (.+) \|$", section("mutex"), re.M)
    for number, kind in (each.split() for each in kinds.split(", ")):
        assert getattr(module, kind) == int(number)


def frames() -> dict[str, bytes]:
    """What the document shows, made by the machines."""
    request = Requester[None](first_id=7, realm=REALM).request(BODY, None, 0.0)[1]
    dispatcher: Dispatcher[str] = Dispatcher(REALM, epoch=1, window=1, backlog_max=1, reissue_s=1)
    dispatcher.worker(2)
    dispatcher.add("", BODY)
    grant = interface.Message(coordinator.GRANT, sender=9, number=1, fence=5, time_s=2)
    return {
        "request": request,
        "reply": Replier[str](REALM).reply(request, BODY),
        "beat": Beater(REALM, PEER, incarnation=2).beat(BODY),
        "job": dispatcher.poll(0.0)[0],
        "lock": interface.pack(REALM, grant),
    }


def test_documented_test_vectors_match_the_generated_frames() -> None:
    [block] = re.findall(r"^```\n(.*?)^```$", section("Test vectors"), re.M | re.S)
    shown = {line.split()[0]: bytes.fromhex("".join(line.split()[1:])) for line in block.splitlines()}
    assert shown == frames()


# Programs that were written from it


def test_the_service_answers_the_frame_of_the_document(sockets: Callable[..., zmq.Socket[bytes]]) -> None:
    command = [sys.executable, "-m", "examples.capitals", "tcp://127.0.0.1:*"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        endpoint = process.stdout.readline().split()[-1]
        dealer = sockets(zmq.DEALER, connect=endpoint)
        request = frames()["request"]
        dealer.send(request)
        assert dealer.recv() == Replier[str]().reply(request, BODY.upper())
        process.send_signal(signal.SIGINT)
    assert process.returncode == 130


def values(*items: object) -> bytes:
    parts = [(b"b", it) if isinstance(it, bytes) else (b"j", json.dumps(it).encode()) for it in items]
    return b"".join(kind + struct.pack(">I", len(content)) + content for kind, content in parts)


def test_easy_service_answers_a_bare_socket_as_documented(sockets: Callable[..., zmq.Socket[bytes]]) -> None:
    service, released = Service("tcp://127.0.0.1:*", waiting_max=1), threading.Event()

    @service.method
    def add(a, b):
        return a + b

    @service.method
    def fail():
        raise ValueError("no")

    def header(kind: int) -> bytes:
        return struct.pack(">BBBBQ16x", 0xD7, 1, kind, 0, 7)

    def ask(dealer: zmq.Socket[bytes], body: bytes) -> bytes:
        dealer.send(header(1) + body)
        [reply] = dealer.recv_multipart()
        assert reply[:28] == header(2)
        return reply[28:]

    service.method(released.wait)
    call, result = map(bytes.fromhex, re.findall(r"^(?:call|result) ([0-9a-f ]+)$", TEXT, re.M))
    assert call == b"c" + values("add", ["b"], 1, 2)
    idle, large = struct.pack(">BHI", 0, 2, 0), bytes(1 << 20)
    with service:
        dealer, other = (sockets(zmq.DEALER, connect=service.endpoint) for _ in range(2))
        for body, expected in [
            (call, result),
            (bytes.fromhex("3f00f48fbfbf"), b"patterns.easy.Service"),
            (b"c" + values("add", [], large, b"!"), idle + values("value", large + b"!")),
            (b"c" + values("fail", []), idle + values("error", "ValueError", "no")),
        ]:
            assert ask(dealer, body) == expected
        for _ in range(2):
            other.send(header(1) + b"c" + values("wait", [], 60))
        assert ask(other, b"h") == idle
        assert ask(dealer, call) == struct.pack(">BHI", 1, 2, 2)
        released.set()


#: In place of the npm package: two replies come to each request, the first of them to another one.
STUB = """
export class Dealer {
  connect(endpoint) { console.log(endpoint) }
  async send(frame) {
    console.log(frame.toString("hex"))
    const [late, reply] = [Buffer.from(frame), Buffer.from(frame)]
    late[2] = reply[2] = 2
    late[11] ^= 1
    this.replies = [late, reply]
  }
  async receive() { return [this.replies.shift()] }
}
"""


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("node"), reason="there is no Node.js")
def test_the_client_in_javascript_sends_the_frame_of_the_document(tmp_path: Path) -> None:
    package = tmp_path / "node_modules" / "zeromq"
    package.mkdir(parents=True)
    (package / "package.json").write_text('{"type": "module", "exports": "./index.js"}', "utf-8")
    (package / "index.js").write_text(STUB, "utf-8")
    shutil.copy(ROOT / "examples" / "ask.mjs", tmp_path)
    done = subprocess.run(
        ["node", "ask.mjs", "tcp://somewhere", "hello"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )
    endpoint, sent, reply = done.stdout.splitlines()
    frame = bytes.fromhex(sent)
    request_id = int.from_bytes(frame[4:12], "big")
    assert frame == Requester[None](request_id).request(BODY, None, 0.0)[1]
    assert (endpoint, reply) == ("tcp://somewhere", "hello")


def test_the_client_in_javascript_stays_short() -> None:
    assert len((ROOT / "examples" / "ask.mjs").read_text("utf-8").splitlines()) <= 30
