"""Another dws inside the test hosts' own network, as the store for their backups."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.launcher.commands import spawn_dws
from tests.systemd.hosts import OUTSIDE, Host
from tests.systemd.several import poll

_URL, _USER, _PASSWORD = f"http://{OUTSIDE}:9000", "store", "password-of-the-store"


def with_store(commands: str) -> str:
    """Return the commands of a guide with this store in place of the example's."""
    commands = commands.replace("https://s3.example.net", _URL)
    # Unlike the example's store, this one has no HTTPS.
    commands = commands.replace("dws backup-schedule set", "DWS_ALLOW_HTTP=1 dws backup-schedule set")
    return commands.replace("=KEY_ID", f"={_USER}").replace("=SECRET", f"={_PASSWORD}")


@contextmanager
def backup_store(host: Host, directory: Path) -> Iterator[None]:
    """Run the store, with a bucket named `backups`."""
    inside = ["nsenter", f"--net=/proc/{host.net}/ns/net", sys.executable]
    command = ["host", "run", "--data", directory, "--http-bind", OUTSIDE, "--s3-port", 9000]
    variables = {"DWS_ROOT_USER": _USER, "DWS_ROOT_PASSWORD": _PASSWORD, "DWS_BUCKETS": "backups"}
    with spawn_dws(*command, env=variables, launcher=inside, stdout=None, stderr=None) as process:
        try:
            poll(lambda: not host.attempt(f"curl -f {_URL}/_dws/readyz").returncode, "the store is ready")
            yield
        finally:
            process.terminate()
