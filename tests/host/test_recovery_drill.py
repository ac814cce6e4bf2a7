"""The drill: a busy cluster is backed up to MinIO and to another dws, deleted, and recovered from each."""

import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest
from botocore.config import Config
from botocore.session import Session
from msgspec.structs import replace

import dws
from dws.backup.listing import listed_versions
from dws.backup.stores.s3 import S3Store
from dws.backup.stores.s3_access import S3Location
from dws.protocol.limits import MIB
from dws.protocol.messages import ObjectLock
from dws.sdk.client import Client
from loadgen.bench.self_signed import self_signed
from tests.cluster.backups.test_backup_of_locks import SAVED, fill
from tests.support.launcher.hosts import HTTP_PORT, Host
from tests.support.launcher.launch import HostCluster
from tests.support.minio_server import S3Server, minio_server
from tests.support.waiting import until
from tests.web.certificates.gateways import Visit, secure_visit, visit

HOSTNAME, S3_HOST = "dws.example.org", "s3.dws.example.org"
SHOP, OLD_SHOP, NEWS = "shop.example.org", "old.example.org", "news.example.org"
NAMES = (HOSTNAME, S3_HOST, SHOP, OLD_SHOP, NEWS)
REDIRECT_PORT, S3_PORT, DASHBOARD_PORT = range(HTTP_PORT + 1, HTTP_PORT + 4)
ROOT = {"DWS_ROOT_USER": "operator", "DWS_ROOT_PASSWORD": "the-root-password"}
CUSTOMERS = ("acme-customer", "bolt-customer")
INVOICE, LARGE, HELD = "/acme-customer/invoices/0.pdf", "/acme-customer/large.bin", "/vault/held"
#: `check_load` checks the first two, and the configuration is compared in its decoded form. The fence only
#: coordinates running deploys, so backups leave it out.
NOT_COMPARED = ("/load/", "/news/", "/_dws/", "/shop/_dws-releases/fence")


def start(host: Host, *flags: str) -> Host:
    """Start a host with HTTPS on its own address only."""
    ports = ("--redirect-port", str(REDIRECT_PORT), "--dashboard", f"{host.address}:{DASHBOARD_PORT}")
    return host.start("--http-bind", host.address, *ports, *flags)


def deploy(client: Client, files: dict[str, str], prefix: str) -> None:
    with TemporaryDirectory() as directory:
        for name, text in files.items():
            Path(directory, name).write_text(text)
        dws.Site(client, prefix).deploy(directory)


def stored_state(client: Client) -> Iterator[tuple[str, object]]:
    """Yield the configuration, and each current or locked version with a hash of its downloaded bytes."""
    for bucket in client.buckets():
        yield f"bucket {bucket.name}", bucket.settings and replace(bucket.settings, history_since=0)
    yield from ((f"key {it.key.name}", it.key) for it in client.access_keys())
    yield from ((f"domain {it.host}", it) for it in client.domains())
    versions: dict[str, list[object]] = {}
    for page in listed_versions(client, "/"):
        record, lock = page.record, page.revision.lock or ObjectLock()
        is_current = page.version == page.current
        if record and (is_current or lock != ObjectLock()) and not page.name.startswith(NOT_COMPARED):
            digest = sha256(client.get(page.name, version=page.version)).hexdigest()
            metadata = record.content_type, record.modified, record.expires, dict(record.extra)
            versions.setdefault(f"page {page.name}", []).append((digest, is_current, lock, metadata))
    yield from versions.items()


def summary(response: Visit) -> tuple[object, ...]:
    """Return what must not change in a response. The body of an error has a request id."""
    kept = ("content-type", "location", "x-frame-options", "x-amz-object-lock-")
    headers = {name: text for name, text in response.headers.items() if name.lower().startswith(kept)}
    return (
        response.status,
        response.serial,
        headers,
        response.status == 200 and sha256(response.body).digest(),
    )


class Customers:
    """Fills a cluster, and remembers what its customers know: their keys, certificate and object names."""

    def __init__(self, host: Host, random: Random) -> None:
        self.certificate, key_file = self_signed(host.directory.path.with_name("tls"), *NAMES)
        self.logins = {"root": tuple(ROOT.values())}
        self.pages = {LARGE: random.randbytes(17 * MIB), "/bolt-customer/Grüße & empty.txt": b""}
        with host.client() as client:
            for name in CUSTOMERS:
                client.create_bucket(name, quota_bytes=100 * MIB)
                self.pages |= {
                    f"/{name}/invoices/{n}.pdf": random.randbytes(100 + 999 * n) for n in range(20)
                }
            for name, bucket in (*zip(CUSTOMERS, CUSTOMERS, strict=True), ("dismissed", CUSTOMERS[0])):
                made = client.create_access_key(name, write=[f"/{bucket}/"])
                self.logins[name] = made.key.id, made.secret
            client.revoke_access_key("dismissed")
            client.put(self.pages, copies=2, extras={INVOICE: {"paid": "yes"}})
            fill(client, "vault", SAVED | {"held": [(b"evidence", ObjectLock(legal_hold=True))]})
            client.create_bucket("shop")
            for text in ("the first shop", "the second shop"):
                deploy(client, {"index.html": text, "_headers": "/*\n  X-Frame-Options: DENY\n"}, "/shop")
            client.add_domain(SHOP, to="/shop", allow_public=True)
            client.add_domain(OLD_SHOP, redirect_to=f"https://{SHOP}")
            client.add_domain(NEWS, to="/news")
            for name in NAMES:
                client.attach_certificate(name, self.certificate, key_file)

    def visit(self, host: Host, name: str, path: str = "/") -> Visit:
        return secure_visit((host.address, HTTP_PORT), name, self.certificate, path)

    def state(self, host: Host) -> dict[str, object]:
        with host.client() as client:
            state = dict(stored_state(client))
        state["key file"] = host.directory.keys.read_text()
        state["settings"] = host.directory.roster().settings
        state["http"] = summary(visit((host.address, REDIRECT_PORT), SHOP))
        for name, path in ((SHOP, "/"), (OLD_SHOP, "/"), (HOSTNAME, INVOICE), (S3_HOST, INVOICE)):
            state[f"https {name}"] = summary(self.visit(host, name, path))
        return state | dict(self._through_s3(host))

    def _through_s3(self, host: Host) -> Iterator[tuple[str, object]]:
        session, origin = Session(), f"https://{S3_HOST}"
        for user, (key_id, secret) in self.logins.items():
            # This client only signs URLs, and never connects.
            signer = session.create_client(
                "s3", "us-east-1", endpoint_url=origin, config=Config(signature_version="s3v4"),
                aws_access_key_id=key_id, aws_secret_access_key=secret,
            )  # fmt: skip
            with closing(signer):
                for name in {INVOICE, HELD, *(it for it in self.pages if it.startswith(f"/{user}/"))}:
                    _, bucket, key = name.split("/", 2)
                    url = signer.generate_presigned_url("get_object", {"Bucket": bucket, "Key": key})
                    yield f"s3 {user} {name}", summary(self.visit(host, S3_HOST, url.removeprefix(origin)))


class Load:
    """Writes numbered pages and deploys numbered releases. `done` counts the acknowledged ones."""

    def __init__(self) -> None:
        self.done = {"writes": 0, "deploys": 0}
        self._stop = threading.Event()

    @contextmanager
    def running(self, host: Host) -> Iterator[None]:
        with host.client() as client, ThreadPoolExecutor() as pool:
            steps = {
                "writes": lambda n: client.put({f"/load/{n}": b"write %d" % n}),
                "deploys": lambda n: deploy(client, {it: f"{it} {n}" for it in "abc"}, "/news"),
            }
            jobs = [pool.submit(self._repeat, kind, step) for kind, step in steps.items()]
            try:
                until(lambda: all(self.done.values()) or any(job.done() for job in jobs), "the load")
                yield
            finally:
                self._stop.set()
                for job in jobs:
                    job.result()

    def _repeat(self, kind: str, step: Callable[[int], object]) -> None:
        while not self._stop.wait(0.1):
            step(self.done[kind])
            self.done[kind] += 1


def check_load(host: Host, customers: Customers, before_backup: dict[str, int]) -> None:
    """Check that all that was acknowledged before the backup is there, and that the release is whole."""
    with host.client() as client:
        pages = client.get_many([record.name for record in client.list("/load/")])
    assert pages.keys() >= {f"/load/{n}" for n in range(before_backup["writes"])}
    assert pages == {name: name.replace("/load/", "write ").encode() for name in pages}
    [release] = {customers.visit(host, NEWS, f"/{it}").body.decode().removeprefix(it) for it in "abc"}
    assert int(release) >= before_backup["deploys"] - 1


def differences(expected: dict[str, object], found: dict[str, object]) -> dict[str, object]:
    pairs = {name: (expected.get(name), found.get(name)) for name in expected | found}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def check_that_damage_is_noticed(host: Host, customers: Customers, expected: dict[str, object]) -> None:
    altered = bytearray(customers.pages[LARGE])
    altered[-1] ^= 1
    with host.client() as client:
        client.put({LARGE: bytes(altered)}, modified={LARGE: client.stat([LARGE])[0].record.modified})
        client.set_legal_hold(HELD, False)
        client.revoke_access_key(CUSTOMERS[1])
        client.set_domain(SHOP, hsts_s=60)
        client.set_bucket(CUSTOMERS[0], public=True)
    host.command("rollback", "/shop")
    damaged = {
        f"page {LARGE}", f"s3 {CUSTOMERS[0]} {LARGE}", f"page {HELD}", f"s3 root {HELD}", f"domain {SHOP}",
        f"key {CUSTOMERS[1]}", f"bucket {CUSTOMERS[0]}", f"https {HOSTNAME}", f"https {SHOP}",
    }  # fmt: skip
    until(lambda: differences(expected, customers.state(host)).keys() >= damaged, "all damage is noticed")
    assert customers.visit(host, SHOP).body == b"the first shop"


def everything_in(store: S3Server, bucket: str) -> bytes:
    """Return the names and the content of all objects."""
    with closing(S3Store(S3Location(bucket), store.access)) as objects:
        return b"".join(it.name.encode() + objects.get(it.name) for it in objects.list())


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_deleted_cluster_is_recovered_from_each_store(hosts: HostCluster, tmp_path: Path, seed: int) -> None:
    with minio_server(tmp_path / "minio") as minio:
        remote, first = hosts.new(), hosts.new()
        remote.variables = first.variables = ROOT
        remote.start("--s3-port", str(S3_PORT), wait=False)
        start(first, "--https", "--hostname", HOSTNAME)
        second = start(hosts.new(), "--join", first.invite(), "--https")
        remote.wait_for_log("\nup: ")
        other_dws = S3Server.at(f"http://{remote.address}:{S3_PORT}", *ROOT.values())
        customers, load = Customers(first, Random(seed)), Load()
        recovery_key = first.command("backup-key").stdout.strip()
        backups = []
        with load.running(second):
            for store in (minio, other_dws):
                bucket, before = store.bucket(lock_days=1), dict(load.done)
                first.command("backup", f"s3://{bucket}/dws", env=store.environment)
                backups.append((store, bucket, before))
        expected = customers.state(first)
        assert [expected[f"s3 {user} {INVOICE}"][0] for user in customers.logins] == [200, 200, 403, 403]
        assert [expected[f"https {name}"][0] for name in (SHOP, OLD_SHOP, S3_HOST)] == [200, 301, 403]
        assert len(expected["page /vault/edited"]) == len(SAVED["edited"])
        for lost in (first, second):
            lost.kill()
            shutil.rmtree(lost.directory.path)

        texts = (*NAMES, *CUSTOMERS, "invoices", "the second shop", "used_from", recovery_key)
        secrets = [*map(str.encode, texts), *(page[:32] for page in customers.pages.values() if page)]
        for store, bucket, before in backups:
            stored = everything_in(store, bucket)
            assert len(stored) > len(customers.pages[LARGE])
            assert [secret for secret in secrets if secret in stored] == []
            host = hosts.new()
            host.variables = store.environment | {"DWS_BACKUP_KEY": recovery_key}
            start(host, "--from-backup", f"s3://{bucket}/dws")
            assert differences(expected, customers.state(host)) == {}
            check_load(host, customers, before)
            assert everything_in(store, bucket) == stored, "a recovery must not write to the store"
            assert f"dws backup-schedule set s3://{bucket}/dws" in host.log
            for node in host.nodes().values():
                assert {recovery_key, store.access.secret_access_key}.isdisjoint(node.environ().values())
        check_that_damage_is_noticed(host, customers, expected)
