"""Load-test any ZeroMQ service with the dws load generator:  python load_any_router.py [ENDPOINT]

The sample service is a REP socket that squares numbers. To test your own service, change the request and the
check in Square, and pass your endpoint. Each thread keeps several requests in flight on one DEALER socket. A
wrong reply counts as a failed request.
"""

from patterns.zeromq import interrupts

if __name__ == "__main__":
    interrupts.begin()  # exit cleanly on Ctrl-C, even during the imports below

import sys
import threading

import zmq

from loadgen.plan import Plan
from loadgen.reports import to_text
from loadgen.router_scenario import NUMBER_BYTES, RouterScenario
from loadgen.runner import run_scenario
from loadgen.scenarios import Done


class Square(RouterScenario):
    """Builds requests and checks replies. A REP socket echoes the frames before the empty frame."""

    def request(self, number, kind):
        return [number.to_bytes(NUMBER_BYTES, "big"), b"", str(number).encode()]

    def check(self, number, reply):
        if int(reply[-1]) != number * number:
            raise ValueError(f"the square of {number} is not {reply[-1]!r}")
        return Done(pages=1, bytes=len(reply[-1]))


def serve(service, done):
    """Run the sample service until `done` is set."""
    while not done.is_set():
        if service.poll(100):
            service.send(b"%d" % int(service.recv()) ** 2)


def main():
    with zmq.Context() as context, context.socket(zmq.REP) as service:
        endpoint = f"tcp://127.0.0.1:{service.bind_to_random_port('tcp://127.0.0.1')}"
        done = threading.Event()
        served = threading.Thread(target=serve, args=(service, done))
        served.start()
        plan = Plan(count=None, duration_s=2.0, rate=1000.0, clients=1, threads=2, window=50, files=1)
        try:
            report = run_scenario(plan, f"{__file__}:Square", sys.argv[1] if len(sys.argv) > 1 else endpoint)
        finally:
            done.set()
            served.join()
    print(to_text(report))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:  # the load test has already shut down cleanly
        sys.exit(interrupts.INTERRUPTED)
