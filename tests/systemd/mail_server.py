"""An SMTP server inside the test hosts' own network."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.systemd.hosts import OUTSIDE, Host
from tests.systemd.several import poll

_ADDRESS = f"{OUTSIDE}:2525"


@contextmanager
def mailbox_beside(host: Host) -> Iterator[str]:
    """Run a server that prints each mail, and yield its URL for `dws alert add`."""
    inside = ["nsenter", f"--net=/proc/{host.net}/ns/net", sys.executable]
    with subprocess.Popen([*inside, "-u", "-m", "aiosmtpd", "--nosetuid", "--listen", _ADDRESS]) as process:
        try:
            poll(lambda: not host.attempt(f"curl smtp://{_ADDRESS}").returncode, "the mail server is ready")
            yield f"mailto://{_ADDRESS}"
        finally:
            process.terminate()
