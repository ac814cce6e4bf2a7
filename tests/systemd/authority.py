"""A certificate authority inside the test hosts' own network: pebble and its mock DNS server."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from loadgen.bench.self_signed import self_signed
from tests.support.waiting import until
from tests.systemd.hosts import OUTSIDE, Host

#: The files that each host gets: the root of the authority's API, and the root of the issued certificates.
API_ROOT: Final = "/srv/authority-api.pem"
ISSUING_ROOT: Final = "/srv/authority-root.pem"
_DIRECTORY: Final = f"https://{OUTSIDE}:14000/dir"
#: The flags that make dws use this authority instead of Let's Encrypt.
FLAGS: Final = f"--acme-directory {_DIRECTORY} --acme-ca {API_ROOT}"
_DNS_API: Final = f"{OUTSIDE}:8055"
_NO_DELAYS: Final = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}


@contextmanager
def authority(hosts: list[Host], directory: Path) -> Iterator[None]:
    """Run the authority. It resolves every name to the first host, and fetches challenges from port 80."""
    certificate, key = self_signed(directory / "api", OUTSIDE)
    settings = {
        "listenAddress": f"{OUTSIDE}:14000", "managementListenAddress": f"{OUTSIDE}:15000",
        "certificate": str(certificate), "privateKey": str(key), "httpPort": 80, "tlsPort": 443,
    }  # fmt: skip
    (directory / "pebble.json").write_text(json.dumps({"pebble": settings}))
    dns = [
        "pebble-challtestsrv", "-dns01", "127.0.0.1:8053", "-defaultIPv4", hosts[0].address,
        "-defaultIPv6", "", "-http01", "", "-https01", "", "-tlsalpn01", "", "-management", _DNS_API,
    ]  # fmt: skip
    pebble = ["pebble", "-config", str(directory / "pebble.json"), "-dnsserver", "127.0.0.1:8053"]
    with ExitStack() as stack:
        for command in (dns, pebble):
            inside = ["nsenter", f"--net=/proc/{hosts[0].net}/ns/net", *command]
            stack.callback(stack.enter_context(subprocess.Popen(inside, env=os.environ | _NO_DELAYS)).kill)
        download = f"curl -sSf --cacert {API_ROOT} -o {ISSUING_ROOT} https://{OUTSIDE}:15000/roots/0"
        for host in hosts:
            host.run(f"cat > {API_ROOT} <<'END'\n{certificate.read_text()}END")
            until(lambda host=host: host.attempt(download).returncode == 0, "the authority responds")
        yield


def point(name: str, host: Host) -> None:
    """Make the authority resolve `name` to this host."""
    record = json.dumps({"host": name, "addresses": [host.address]})
    host.run(f"curl -sSf -d '{record}' http://{_DNS_API}/add-a")
