"""The files with which a host's etcd member, balancer and agent authenticate to the managed etcd."""

import fcntl
import json
import subprocess
import sys
from pathlib import Path
from typing import Final

from dws.auth.keys import ClusterKeys
from dws.errors import Refused
from dws.host.directory import HostDirectory
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import TEXT, content_of
from dws.runtime.files.store_directory import if_space, make_directory
from dws.stores.repairs import report_repair
from dws.supervisor.etcd_members import Tls

_ISSUE_TIMEOUT_S: Final = 120.0
_FILE_NAMES: Final = ("authority.pem", "host.pem", "certificates.lock")


def ensure_certificates(directory: HostDirectory, etcd_id: str, address: str) -> Tls:
    """Return the host's TLS files. Reissue them if damaged, or made for another etcd, address or key."""
    authority, pair, lock_file = (directory.etcd / name for name in _FILE_NAMES)
    tls = Tls(authority, pair)
    files = tls.authority, tls.pair
    identity = ClusterKeys.load(directory.keys).identity
    # Readers of PEM ignore text before the first block.
    heading = f"For {address} in the etcd {etcd_id} of the cluster {identity.public.hex()}\n"
    try:
        make_directory(directory.etcd)
        with lock_file.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            bodies = {file: _read(file) for file in files}
            if not all(body.startswith(heading.encode()) for body in bodies.values()):
                for file, text in zip(files, issue_in_child(identity.secret, etcd_id, address), strict=True):
                    _write(file, (heading + text).encode())
                    if not bodies[file] and any(bodies.values()):
                        report_repair(directory.path, f"etcd/{file.name} was damaged, and was issued again")
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Refused(f"cannot write the certificates for etcd in {directory.etcd}: {error}") from None
    return tls


def remove_certificates(directory: HostDirectory) -> None:
    """Delete the files of an etcd that the cluster has given up, and their directory if it is then empty."""
    if (directory.etcd / _FILE_NAMES[-1]).exists():
        for name in _FILE_NAMES:
            (directory.etcd / name).unlink(missing_ok=True)
        if not (directory.etcd.is_symlink() or directory.etcd.is_mount() or any(directory.etcd.iterdir())):
            directory.etcd.rmdir()


def _read(file: Path) -> bytes:
    """Return the file's text, or b"" if it is missing or damaged. An older release's file gets a checksum."""
    content = content_of(file) or b""
    if content.startswith(b"For ") and content.endswith(b"-----\n"):
        with if_space():
            _write(file, content)
        return content
    return TEXT.verified(file, content) or b""


def _write(file: Path, body: bytes) -> None:
    write_atomic(file, TEXT.with_checksum(file, body), mode=0o600, keep_owner=True)


def issue_in_child(secret: bytes, etcd_id: str, address: str) -> list[str]:
    """Issue the certificates in a child process, because the library would stay in the caller's memory."""
    done = subprocess.run(
        [sys.executable, "-P", "-m", "dws.host.etcd.authority"],
        input=json.dumps([secret.decode(), etcd_id, address]),
        capture_output=True, text=True, timeout=_ISSUE_TIMEOUT_S, check=False,
    )  # fmt: skip
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}"
        raise Refused(f"cannot issue this host's certificates: {reason}")
    return list(json.loads(done.stdout))
