"""Download a page, or upload pages, using only pyzmq and msgpack:

    python raw_client.py tcp://HOST:5600 /name > file
    python raw_client.py tcp://HOST:5600 /name FILE [/name FILE ...]

This client follows the first section of docs/reference/protocol.md and does not import dws. Uploads require
the blake3 package; downloads verify digests if it is installed. If the cluster uses keys, set DWS_KEY to your
key.
"""

import itertools
import os
import random
import signal
import struct
import sys
import time
from base64 import urlsafe_b64decode
from pathlib import Path

import msgpack
import zmq
from zmq.utils import z85

try:
    from blake3 import blake3
except ImportError:
    blake3 = None
    print("raw_client: blake3 is not installed; digests not verified", file=sys.stderr)

HEAD, CHUNK, WAIT_S, GIVE_UP_S = struct.Struct(">4BQ16s"), 1 << 20, 1.0, 10.0
PUT_WAIT_S, PUT_GIVE_UP_S = 5.0, 60.0
#: The client key, as printed by `dws keys show ROLE`. Empty if the cluster has no keys.
KEY = urlsafe_b64decode(os.environ.get("DWS_KEY", "").partition("-")[2])
context, dealers, ids = zmq.Context(), {}, itertools.count(random.getrandbits(63))


class Failure(Exception):
    """A request to one node failed. Another node, or a retry, may succeed."""

    def __init__(self, text, endpoint="", code=""):
        super().__init__(text)
        self.endpoint, self.code = endpoint, code


def ask(endpoint, wanted, *request, data=(), wait_s=None):
    """Send a request and return the reply's (fields, data frame). The reply's tag must be `wanted`."""
    if endpoint not in dealers:
        dealers[endpoint] = context.socket(zmq.DEALER)
        if KEY:
            server, secret = z85.encode(KEY[:32]), z85.encode(KEY[32:64])
            dealers[endpoint].curve_serverkey, dealers[endpoint].curve_secretkey = server, secret
            dealers[endpoint].curve_publickey = zmq.curve_public(secret)
        dealers[endpoint].ipv6 = "[" in endpoint
        dealers[endpoint].connect(endpoint)
    dealer, request_id, wait_s = dealers[endpoint], next(ids), wait_s or WAIT_S
    dealer.send_multipart([HEAD.pack(0xD7, 1, 1, 0, request_id, bytes(16)) + msgpack.packb(request), *data])
    give_up = time.monotonic() + wait_s
    while dealer.poll(max(0, 1000 * (give_up - time.monotonic()))):
        frame, *data = dealer.recv_multipart()
        if frame[:12] == HEAD.pack(0xD7, 1, 2, 0, request_id, b"")[:12]:  # ignore late replies
            tag, *fields = msgpack.unpackb(frame[HEAD.size :])
            if tag == "error":
                raise Failure(f"{endpoint}: {': '.join(fields[:2])}", endpoint, fields[0])
            if tag != wanted:
                raise Failure(f"{endpoint}: {tag}")
            return fields, data[0] if data else b""
    raise Failure(f"no reply from {endpoint} to {request[0]} within {wait_s:g} s")


def checked(endpoint, data, size, digest):
    if len(data) != size or (blake3 and blake3(data).digest() != digest):
        raise Failure(f"{endpoint}: size or digest does not match the catalog")
    return data


def locate(balancer, name):
    """Return the page's catalog entry and the endpoints of the servers that store it, best first."""
    (_, _, servers, (page,), later, *_), _ = ask(balancer, "located", "locate", [name])
    if page is None:
        raise SystemExit(f"raw_client: page not found: {name}")
    if not page[4] and not later[0][1]:
        raise SystemExit(f"raw_client: {name} is unavailable, last stored on {later[0][2]}")
    endpoints = {number: endpoint for number, _, endpoint, *_ in servers}
    return page[:4], [endpoints[number] for number in page[4]]


def read(endpoint, name, page, got):
    """Download the page from one server into `got`, resuming after the bytes already there."""
    version, size, digests, list_digest = page
    if size > CHUNK:
        digests = ask(endpoint, "digest-list", "digests", name, version)[1]
        checked(endpoint, digests, 32 * -(-size // CHUNK), list_digest)
    for at in range(len(got), size, CHUNK):
        data = ask(endpoint, "data", "read", name, version, at, CHUNK)[1]
        got += checked(endpoint, data, min(CHUNK, size - at), digests[at // CHUNK * 32 :][:32])


def get(balancer, name):
    got, got_of, give_up = bytearray(), None, time.monotonic() + GIVE_UP_S
    while time.monotonic() < give_up:
        try:
            page, holders = locate(balancer, name)  # valid for this attempt only
            got, got_of = (got if page == got_of else bytearray()), page
            for endpoint in holders:
                try:
                    read(endpoint, name, page, got)
                    return got
                except Failure as failure:
                    print(f"raw_client: {failure}", file=sys.stderr)
        except Failure as failure:
            print(f"raw_client: {failure}", file=sys.stderr)
        time.sleep(0.1)
    raise SystemExit(f"raw_client: gave up on {name} after {GIVE_UP_S:g} s")


def upload(balancer, batch, epoch, pages, modified):
    """Upload {name: bytes} to the primary server chosen by the balancer. Other servers copy from it."""
    said = [[name, len(data), blake3(data).digest()] for name, data in pages.items()]
    reserve = ("reserve", batch, epoch, said, 0, PUT_GIVE_UP_S)
    (_, version, primary, skip, *_), _ = ask(balancer, "reserved", *reserve, wait_s=PUT_WAIT_S)
    if primary is None:
        return
    _, _, endpoint, incarnation, *_ = primary
    wanted = [[index, *page] for index, page in enumerate(said) if index not in skip]
    for index, name, size, _ in wanted:
        for at in range(0, size or 1, CHUNK):  # an empty page still has one part
            data = pages[name][at : at + CHUNK]
            stage = ("stage", batch, version, incarnation, [[index, at, len(data)]])
            ask(endpoint, "staged", *stage, data=[data], wait_s=PUT_WAIT_S)
    commit = ("commit", batch, version, incarnation, [[*page, "", modified] for page in wanted])
    ask(endpoint, "committed", *commit, wait_s=PUT_WAIT_S)


def put(balancer, pages):
    """Store {name: bytes} atomically: either all pages become visible, or none."""
    if blake3 is None:
        raise SystemExit("raw_client: uploading requires the blake3 package")
    batch, modified, give_up = None, time.time(), time.monotonic() + PUT_GIVE_UP_S
    while time.monotonic() < give_up:
        try:
            if batch is None:
                epoch = ask(balancer, "pong", "ping")[0][2]
                batch, lost = os.urandom(16), True
            if lost:
                upload(balancer, batch, epoch, pages, modified)
            answer = ask(balancer, "outcome", "await", batch, 16, 1, wait_s=PUT_WAIT_S)
            (state, _, _, _, lost, text, *_), _ = answer
            if state == "visible":
                return
            if state != "open":
                raise Failure(f"{state}: {text}", balancer, state)
        except Failure as failure:
            print(f"raw_client: {failure}", file=sys.stderr)
            lost = True
            if failure.endpoint == balancer and failure.code in ("stale", "conflict", "never"):
                batch = None  # this batch can never commit, so start a new one
            elif failure.code not in ("", "try-again", "stale", "not-held"):
                break
            time.sleep(0.1)
    # An earlier attempt may still be in flight. After the abort, the batch is either visible or never will
    # be.
    if batch is None or ask(balancer, "outcome", "abort", batch, wait_s=PUT_WAIT_S)[0][0] != "visible":
        raise SystemExit("raw_client: nothing was stored")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # exit on Ctrl-C without a traceback
    balancer, *rest = sys.argv[1:] or [""]
    if len(rest) != 1 and (not rest or len(rest) % 2):
        sys.exit(__doc__)
    try:
        if len(rest) == 1:
            sys.stdout.buffer.write(get(balancer, *rest))
        else:
            pairs = zip(rest[::2], rest[1::2], strict=True)
            put(balancer, {name: Path(file).read_bytes() for name, file in pairs})
    except (Failure, zmq.ZMQError) as error:
        sys.exit(f"raw_client: {balancer}: {error}")
    finally:
        context.destroy(linger=0)
