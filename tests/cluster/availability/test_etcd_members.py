"""Real members of etcd: what a store that balancers share promises, also while members are killed or hang."""

import datetime
import ipaddress
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dws.errors import Full, Refused, Unreachable
from dws.runtime.processes import Backoff, NodeProcess
from dws.stores.etcd.store import Etcd
from dws.stores.shared_log import Delete, Has, Item, Put, ReadRange, Transacted, Transaction, Unchanged
from dws.supervisor import etcd_members
from tests.cluster.availability.test_several_balancers import needs_etcd
from tests.support.waiting import suspend, until

pytestmark = [pytest.mark.slow, needs_etcd]

READ = Transaction((), (ReadRange("a"),))
#: For what takes a moment, on a machine that is slow.
PATIENT_S = 30.0


class Members:
    """Three, as `dws cluster run` starts them."""

    def __init__(self, data: Path) -> None:
        members = etcd_members.members_in(data, 2)
        self.peers = etcd_members.peers_of(members)
        self.nodes = [
            self._node(member.name, data, etcd_members.flags_of(member, members)) for member in members
        ]

    def _node(self, name: str, data: Path, flags: list[str]) -> NodeProcess:
        flags = [*flags, "--data", str(data / name)]
        return NodeProcess(name, "etcd", flags, data / name, data / "logs" / f"{name}.log", Backoff())

    def stop(self) -> None:
        for node in self.nodes:
            node.terminate()
            node.wait(time.monotonic() + PATIENT_S)


@contextmanager
def started(data: Path) -> Iterator[Members]:
    running = Members(data)
    for node in running.nodes:
        node.start()
    try:
        yield running
    finally:
        running.stop()


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    with started(tmp_path_factory.mktemp("etcd")) as running:
        yield running


@pytest.fixture
def etcd(members: Members) -> Iterator[Etcd]:
    """With nothing in it."""
    with closing(Etcd.parse(members.peers)) as store:
        ask(store, Transaction((), (Delete("", "~"),)))
        yield store


def ask(store: Etcd, transaction: Transaction) -> Transacted:
    """As its users do: again, if nobody knows what came of it. For transactions that may be repeated."""

    def answer() -> Transacted | None:
        try:
            return store.transact(transaction, 3.0)
        except Unreachable:
            return None

    answered: Transacted = until(answer, "a majority of the members")
    return answered


def is_in_touch(node: NodeProcess) -> bool:
    """Whether this member answers what only a majority can."""
    if not node.announced():
        return False
    with closing(Etcd.parse(node.endpoint.replace("http", "etcd"))) as store:
        try:
            return store.transact(READ, 3.0).done
        except Unreachable:
            return False


def test_etcd_transactions_support_conditions_ranges_and_deletes(etcd: Etcd) -> None:
    first = etcd.transact(
        Transaction((Unchanged("a", 0),), (Put("a", b"1"), Put("log/1", b"\0\xff"))), PATIENT_S
    )
    assert first == Transacted(True, first.revision)
    again = etcd.transact(
        Transaction((Unchanged("a", 0),), (Put("a", b"2"),), (ReadRange("a"), ReadRange("b"))), PATIENT_S
    )
    assert again == Transacted(False, first.revision, ((Item("a", b"1", first.revision),), ()))
    second = etcd.transact(Transaction((Has("a", b"1"),), (Put("log/2", b""), Put("log/3", b"3"))), PATIENT_S)
    assert second.revision == first.revision + 1
    both = Item("log/1", b"\0\xff", first.revision), Item("log/2", b"", second.revision)
    found = etcd.transact(Transaction((), (ReadRange("log/", "log0", 2), ReadRange("log/2"))), PATIENT_S)
    assert found == Transacted(True, second.revision, (both, both[1:]))
    assert not etcd.transact(Transaction((Has("none", b""),)), PATIENT_S).done
    third = etcd.transact(Transaction((), (Delete("log/", "log/3"), ReadRange("", "~"))), PATIENT_S)
    assert [item.key for item in third.found[0]] == ["a", "log/3"]


def test_stores_with_different_prefixes_are_isolated(members: Members, etcd: Etcd) -> None:
    etcd.transact(Transaction((), (Put("a", b"1"),)), PATIENT_S)
    with closing(Etcd.parse(f"{members.peers}/other")) as other:
        assert other.transact(Transaction((), (ReadRange("", "~"),)), PATIENT_S).found == ((),)


def test_compaction_is_idempotent_and_rejects_a_future_revision(etcd: Etcd) -> None:
    revision = etcd.transact(Transaction((), (Put("a", b"1"),)), PATIENT_S).revision
    etcd.compact(revision, PATIENT_S)
    etcd.compact(revision, PATIENT_S)
    with pytest.raises(Refused, match="future revision"):
        etcd.compact(revision + 1_000, PATIENT_S)
    assert etcd.transact(READ, PATIENT_S).found == ((Item("a", b"1", revision),),)


@pytest.mark.parametrize("size_bytes", [1_600_000, 4_000_000])
def test_oversized_transaction_is_refused(etcd: Etcd, size_bytes: int) -> None:
    with pytest.raises(Refused, match="large"):
        etcd.transact(Transaction((), (Put("a", bytes(size_bytes)),)), PATIENT_S)
    assert etcd.transact(READ, PATIENT_S).found == ((),)


def test_store_stays_writable_with_one_killed_or_suspended_member(tmp_path: Path) -> None:
    with started(tmp_path) as members, closing(Etcd.parse(members.peers)) as etcd:
        for number, node in enumerate(members.nodes):
            ask(etcd, READ)
            node.signal(signal.SIGKILL)
            node.reap()
            ask(etcd, Transaction((), (Put(f"killed/{number}", b""),)))
            node.ended()
            node.start()
            until(lambda node=node: is_in_touch(node), f"{node.name} to be back")
            suspend(node.pid)
            ask(etcd, Transaction((), (Put(f"hangs/{number}", b""),)))
            node.signal(signal.SIGCONT)
        assert len(ask(etcd, Transaction((), (ReadRange("", "~"),))).found[0]) == 6


def test_only_stale_reads_succeed_without_a_quorum(members: Members, etcd: Etcd) -> None:
    ask(etcd, Transaction((), (Put("a", b"1"),)))
    until(lambda: is_in_touch(members.nodes[0]), "the remaining member to apply the write")
    for node in members.nodes[1:]:
        suspend(node.pid)
    try:
        with pytest.raises(Unreachable, match="no response within"):
            etcd.transact(READ, 1.0)
        found = ask(etcd, Transaction((), (ReadRange("a"),), may_lag=True)).found
        assert found[0][0].value == b"1"
    finally:
        for node in members.nodes[1:]:
            node.signal(signal.SIGCONT)
    assert ask(etcd, READ).found == found


def test_member_list_is_persisted_and_a_damaged_file_is_refused(tmp_path: Path) -> None:
    assert len(etcd_members.members_in(tmp_path, 4)) == 5
    assert etcd_members.members_in(tmp_path, 1) == etcd_members.members_in(tmp_path, 4)
    (tmp_path / "etcd.json").write_text("{")
    with pytest.raises(Refused, match="is damaged"):
        etcd_members.members_in(tmp_path, 1)


# A member with settings of its own


@contextmanager
def one_member(data: Path, *flags: str, scheme: str = "http") -> Iterator[str]:
    """Its place."""
    [member, *_] = etcd_members.members_in(data, 1)
    place, peer = f"127.0.0.1:{member.port}", f"http://127.0.0.1:{member.peer_port}"
    command = [
        *("etcd", "--data-dir", str(data / "member"), "--logger", "zap", "--log-outputs", str(data / "log")),
        *("--listen-client-urls", f"{scheme}://{place}", "--advertise-client-urls", f"{scheme}://{place}"),
        *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        *("--initial-cluster", f"default={peer}", *flags),
    ]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield place
        finally:
            process.kill()


def test_full_etcd_raises_an_error_with_a_remedy_and_stays_readable(tmp_path: Path) -> None:
    with (
        one_member(tmp_path, "--quota-backend-bytes", str(8 << 20)) as place,
        closing(Etcd.parse(f"etcd://{place}")) as store,
    ):
        ask(store, READ)
        with pytest.raises(Full, match="etcdctl alarm list"):
            for number in range(20):
                store.transact(Transaction((), (Put(str(number), bytes(1 << 20)),)), PATIENT_S)
        assert store.transact(READ, PATIENT_S).done


def test_tls_connection_to_etcd_requires_the_ca_and_a_client_certificate(tmp_path: Path) -> None:
    write_certificates(tmp_path)
    ca, cert, key = (tmp_path / name for name in ("ca.pem", "host.pem", "host.key"))
    flags = ["--trusted-ca-file", ca, "--cert-file", cert, "--key-file", key, "--client-cert-auth"]
    with ExitStack() as stack:
        place = stack.enter_context(one_member(tmp_path, *map(str, flags), scheme="https"))

        def store(text: str) -> Any:
            return stack.enter_context(closing(Etcd.parse(text)))

        assert ask(store(f"etcds://{place}?ca={ca}&cert={cert}&key={key}"), READ).done
        for wrong, named in (
            (f"etcds://{place}?cert={cert}&key={key}", "certificate"),
            (f"etcds://{place}?ca={ca}", "certificate"),
            (f"etcd://{place}", "requires TLS"),
        ):
            with pytest.raises(Unreachable, match=named):
                store(wrong).transact(READ, PATIENT_S)


def write_certificates(directory: Path) -> None:
    """ca.pem, and host.pem with host.key for 127.0.0.1."""
    now = datetime.datetime.now(datetime.UTC)

    def certificate(
        subject: str, issuer: str, key: Any, signed_by: Any, *extensions: tuple[x509.ExtensionType, bool]
    ) -> bytes:
        names = [x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, each)]) for each in (subject, issuer)]
        builder = x509.CertificateBuilder(names[1], names[0], key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(now - datetime.timedelta(days=1))
        builder = builder.not_valid_after(now + datetime.timedelta(days=1))
        for extension, is_critical in extensions:
            builder = builder.add_extension(extension, is_critical)
        return builder.sign(signed_by, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    authority, host = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    key_id = x509.SubjectKeyIdentifier.from_public_key(authority.public_key())
    (directory / "ca.pem").write_bytes(
        certificate(
            "test CA", "test CA", authority, authority,
            (x509.BasicConstraints(True, None), True), (key_id, False),
            (x509.KeyUsage(False, False, False, False, False, True, True, False, False), True),
        )
    )  # fmt: skip
    (directory / "host.pem").write_bytes(
        certificate(
            "host", "test CA", host, authority,
            (x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False),
            (x509.ExtendedKeyUsage(uses), False),
            (x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id), False),
        )
    )  # fmt: skip
    (directory / "host.key").write_bytes(
        host.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )
