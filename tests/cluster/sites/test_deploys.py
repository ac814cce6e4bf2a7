"""Deploys on a cluster with keys and HTTPS: what is stored, and what comes of steps that cross."""

import secrets
import shutil
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import psutil
import pytest

from dws import Client
from dws.deploy.deploy import ClientLink, Contents, Deploy
from dws.deploy.store import EndTurn, PublishRelease, Show, Store, Sweep, TakeTurn
from dws.errors import Conflict, TryAgain
from dws.protocol import releases
from dws.protocol.names import LOCKS
from dws.sdk.client import calls_of
from dws.sdk.inputs.file_scan import scan_tree
from loadgen.bench.self_signed import self_signed
from tests.cluster.actions import Shell, write_tree
from tests.support.launcher.launch import Cluster, NodeCluster, launch
from tests.support.launcher.transports import both_transports_in_release
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LARGE = bytes(range(256)) * 9000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, uses_tunnel: bool) -> Iterator[Cluster]:
    home = tmp_path_factory.mktemp("deploys")
    self_signed(home / "one", "localhost", "127.0.0.1")
    tls = ("--tls-cert", str(home / "one.pem"), "--tls-key", str(home / "one.key"))
    with launch(home, *tls, private="/_dws/", uses_tunnel=uses_tunnel) as running:
        yield running


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as connected:
        yield connected


@pytest.fixture
def dws(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shell:
    monkeypatch.chdir(tmp_path)
    trust = {"SSL_CERT_FILE": str(cluster.directory / "one.pem")} if cluster.uses_tunnel else {}
    return Shell(cluster, **trust)


def write(directory: Path, **files: bytes) -> dict[str, bytes]:
    write_tree(directory, files)
    return files


def shown(client: Client, site: str) -> dict[str, bytes]:
    def blob(digest: bytes) -> bytes:
        return client.get(releases.blob_name(site, digest))

    state = releases.read_state(client.get(releases.state_name(site)))
    parts = [
        releases.read_part(blob(it)) for it in releases.read_manifest(blob(state.current.manifest)).parts
    ]
    files = {path[1:]: blob(file.digest) for part in parts for path, file in part.items()}
    assert (state.current.files, state.current.size_bytes) == (len(files), sum(map(len, files.values())))
    return files


def prepared(directory: Path, site: str, data: bytes) -> tuple[Contents, PublishRelease]:
    write(directory, a=data)
    contents = Contents(site, scan_tree(directory, site))
    return contents, PublishRelease(secrets.token_hex(16), "ann", contents.manifest)


@both_transports_in_release
def test_releases_survive_put_and_rm_and_are_restored_from_a_backup(dws: Shell, client: Client) -> None:
    one, two = write(Path("one"), a=b"1", b=LARGE, c=b""), write(Path("two"), a=b"2", moved=LARGE)
    client.put({"/blog/old": b"old"})
    assert "release 2 of /blog/ is active in place of release 1" in dws("deploy one --to blog/").stdout
    assert client.get("/blog/old") == b"old"
    assert dws.json("deploy two --to /blog --preview")["sent_files"] == 1
    for line in ("put two --to /blog --delete -y", "rm -r -y /blog"):
        assert "visitors would not see" in dws(line, 8).stderr
        dws(f"{line} --allow-unseen")
    assert "by `dws put`, were deleted" in dws("rollback /blog", 1).stderr
    dws("rm /blog/_dws-releases/state", 2)
    dws("put one --to /blog/_dws-releases", 2)
    dws("backup saved")
    dws("rm -r -y --releases /blog")
    dws("releases /blog", 1)
    dws("restore saved /blog")
    assert shown(client, "/blog") == one
    dws("release /blog 3")
    assert shown(client, "/blog") == two


@both_transports_in_release
def test_first_deploy_does_not_upload_files_already_stored_by_put(dws: Shell, client: Client) -> None:
    write(Path("site"), same=b"1", large=LARGE, empty=b"", changed=b"old")
    dws("put site --to /was")
    files = write(Path("site"), same=b"1", large=LARGE, empty=b"", changed=b"new")
    assert dws.json("deploy site --to /was")["sent_files"] == 1
    dws("rm -r -y /was --allow-unseen")
    assert shown(client, "/was") == files


@both_transports_in_release
def test_release_matches_its_directory_as_the_site_grows_and_shrinks(dws: Shell, client: Client) -> None:
    stored = set[bytes]()
    # Within one number of parts, and across.
    for count in (3, 260, 261, 259, 127):
        files = write(Path(f"d{count}"), n=b"n" * count, **{f"f{it}": b"%d" % it for it in range(count)})
        told = dws.json(f"deploy d{count} --to /grows")
        assert (shown(client, "/grows"), told["sent_files"]) == (files, len(set(files.values()) - stored))
        stored.update(files.values())


@both_transports_in_release
def test_deploy_restores_any_blob_that_was_removed(dws: Shell, client: Client) -> None:
    files = write(Path("site"), a=b"1", b=LARGE)
    dws("deploy site --to /holes")
    for record in list(client.list(releases.blob_name("/holes", b""))):
        client.remove([record.name])
        dws("deploy site --to /holes")
        assert shown(client, "/holes") == files


def test_deploy_and_restore_replace_pages_that_lost_all_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    files = write(Path("site"), a=b"1", b=LARGE)
    with launch(tmp_path, layout=NodeCluster) as own:
        dws, client = Shell(own), own.admin
        for line in ("deploy site --to /a", "put site --to /b", "backup saved"):
            dws(line)
        own.kill(*own.webservers)
        for name in own.webservers:
            shutil.rmtree(own.data(name))
        own.start(*own.webservers)
        states = ["alive", "alive", "dead", "dead"]
        until(
            lambda: sorted(it.state for it in client.status().servers) == states, "the servers are replaced"
        )
        dws(f"restore saved /b {releases.state_name('/a')}")
        assert client.get("/b/b") == LARGE
        dws("deploy site --to /a")
        assert shown(client, "/a") == files


@both_transports_in_release
def test_restore_activates_the_saved_release_and_keeps_later_releases(dws: Shell, client: Client) -> None:
    one, two = write(Path("one"), a=b"1"), write(Path("two"), a=b"2")
    dws("deploy one --to /saved --keep 1 --grace 0")
    dws("backup saved")
    dws("deploy two --to /saved")
    assert "of /saved/ is 1 in the backup, and 2 now" in dws("restore saved /saved", 5).stderr
    assert shown(client, "/saved") == two
    assert "release 3 of /saved/ is active" in dws("restore saved /saved --overwrite").stderr
    assert shown(client, "/saved") == one
    assert "restored 0 files" in dws("restore saved /saved").stdout
    dws("rollback /saved")
    assert shown(client, "/saved") == two


@both_transports_in_release
def test_page_commands_mention_the_active_release(dws: Shell, client: Client) -> None:
    write(Path("site"), a=b"released", **{"index.html": b""})
    client.put({"/told/a": b"put", "/told/gone": b""})
    assert not dws("get /told/a -o -").stderr
    dws("deploy site --to /told")
    assert dws("get /told/a -o -").stdout == "put"
    for line, code in (
        ("ls /told/a", 0),
        ("rm /told/index.html", 3),
        ("get /told/a", 0),
        ("get /told/index.html -o -", 3),
        ("stat /told/index.html", 3),
    ):
        notice = "/told/ is a deployed site" if code else "visitors of /told/ get release 2"
        assert notice in dws(line, code).stderr
    assert "would serve it" in dws("why /told/index.html").stdout
    assert "did you mean /told/index.html?" in dws("why /told", 3).stderr
    assert "release 2" in dws("why /told/gone", 3).stderr


def test_deploy_token_is_limited_to_its_site_and_old_blobs_are_removed(
    dws: Shell, cluster: Cluster, client: Client
) -> None:
    token = dws("token --deploy /ci --for 1h").stdout
    job = {
        "DWS_KEYS": "",
        "DWS_GATEWAY": cluster.gateway.replace("127.0.0.1", "localhost"),
        "DWS_TOKEN": token,
    }
    write(Path("site"), a=b"1", b=LARGE)
    assert "certificate" in dws("deploy site --to /ci", 2, **job).stderr
    job["SSL_CERT_FILE"] = str(cluster.directory / "one.pem")
    for other in ("/", "/ci-2"):
        dws(f"deploy site --to {other}", 6, **job)
    dws("deploy site --to /ci --keep 1 --grace 0", **job)
    write(Path("site"), a=b"2")
    dws("deploy site --to /ci", **job)
    assert shown(client, "/ci") == {"a": b"2", "b": LARGE}
    assert len(list(client.list(releases.blob_name("/ci", b"")))) == 4  # with the manifest and its part


def test_the_release_cookie_is_secure_over_https(dws: Shell, cluster: Cluster) -> None:
    write(Path("site"), **{"index.html": b""})
    dws("deploy site --to /tls --domain tls.test")
    browser = HTTPSConnection(urlsplit(cluster.gateway).netloc, context=ssl._create_unverified_context())
    with closing(browser):
        browser.request("GET", "/", headers={"host": "tls.test"})
        assert browser.getresponse().headers["set-cookie"].endswith("; Secure")


def test_deploy_waits_for_the_lock_and_holder_and_waiter_see_each_other(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dws.deploy.store.TURN_S", 600.0)
    link, first, told = ClientLink(client, "/turns"), TakeTurn("0" * 32, "bob"), []
    contents, publish = prepared(tmp_path, "/turns", b"1")

    def tell(line: str) -> None:
        told.extend([line, link.take(EndTurn(first.secret)).other])

    link.take(first)
    assert Deploy(link, contents, tell, lambda progress: None).run(publish)[1].shown == 1
    assert told == ["waiting for the deploy by bob to finish", "ann"]


def test_a_lock_without_an_expiry_does_not_block_deploys(client: Client) -> None:
    locks = [f"/stuck{name}" for name in LOCKS]
    client.put(dict.fromkeys(locks, b"secret"), extras={name: {"by": "bob"} for name in locks})
    link = ClientLink(client, "/stuck")
    assert link.take(TakeTurn("0" * 32, "ann")).other == ""
    assert link.take(EndTurn("0" * 32)).other == ""


def test_deploy_step_from_a_disconnected_client_does_not_change_the_site(
    cluster: Cluster, dws: Shell, client: Client
) -> None:
    for data in (b"1", b"2"):
        write(Path("site"), a=data)
        dws("deploy site --to /left")
    step, token = msgspec.msgpack.encode(Show(1)), dws("token --deploy /left --for 1h").stdout.strip()
    gateway = psutil.Process(cluster.node("gateway")["pid"])
    sender = HTTPSConnection(urlsplit(cluster.gateway).netloc, context=ssl._create_unverified_context())
    with closing(sender):
        sender.connect()
        gateway.suspend()
        try:
            sender.request("POST", f"{releases.DEPLOY}/left/", step, {"Authorization": f"Bearer {token}"})
            # Unlike a close, this lets the test wait for the response. SSLSocket.shutdown would drop TLS.
            socket.socket.shutdown(sender.sock, socket.SHUT_WR)
        finally:
            gateway.resume()
        assert sender.getresponse().status == 503
    assert shown(client, "/left") == {"a": b"2"}


@pytest.mark.parametrize("stalls", ["sweep", "publish"])
def test_stalled_sweep_or_publish_raises_try_again_and_breaks_no_release(
    cluster: Cluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stalls: str
) -> None:
    site = f"/{stalls}"
    contents, publish = prepared(tmp_path, site, b"1")
    link = ClientLink(client, site)
    link.take(Store([b"1", *contents.manifest_blobs.values()]))
    slow, call, quick = (Sweep(), "remove", publish) if stalls == "sweep" else (publish, "put", Sweep())
    with cluster.client() as stalled:
        act = getattr(calls_of(stalled), call)

        async def late(pages: Any, **options: Any) -> Any:
            if call == "remove" or releases.state_name(site) in pages:
                link.take(quick)
            return await act(pages, **options)

        monkeypatch.setattr(calls_of(stalled), call, late)
        with pytest.raises(TryAgain):
            ClientLink(stalled, site).take(slow)
    if stalls == "sweep":
        assert shown(client, site) == {"a": b"1"}
    else:
        assert client.stat([releases.state_name(site)]) == [None]


@pytest.mark.parametrize("data", [b"12", LARGE], ids=["small", "large"])
def test_deploy_fails_without_a_release_if_a_file_changes_after_the_scan(
    client: Client, tmp_path: Path, data: bytes
) -> None:
    site = f"/changed-{len(data)}"
    contents, publish = prepared(tmp_path, site, data)
    write(tmp_path, a=data[::-1])
    with pytest.raises(Conflict, match="/a changed during"):
        Deploy(ClientLink(client, site), contents, print, lambda progress: None).run(publish)
    assert client.stat([releases.state_name(site)]) == [None]


def test_interrupted_deploy_releases_its_lock(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dws.deploy.deploy.TURN_S", 600.0)
    link, (contents, publish) = ClientLink(client, "/cut"), prepared(tmp_path, "/cut", b"1")

    def interrupt(progress: object) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Deploy(link, contents, print, interrupt).run(publish)
    assert link.take(TakeTurn("0" * 32, "bob")).other == ""


@both_transports_in_release
def test_deploy_reports_removed_releases_and_files_hidden_by_a_nested_site(dws: Shell) -> None:
    write(Path("site"), a=b"1")
    write(Path("site/css"), b=b"")
    dws("deploy site --to /outer")
    told = dws("deploy site --to /outer/css --allow-losses").stderr
    assert "/outer/css/ hides any files that /outer/ has" in told
    assert not dws("deploy site --to /outer/css").stderr
    write(Path("site"), a=b"2")
    told = dws("deploy site --to /outer --keep 1").stderr
    assert "/outer/css/ hides" in told and "removed old releases: 1" in told and "keeps 1 release," in told


@both_transports_in_release
def test_rollback_stops_serving_the_newer_releases_file(dws: Shell) -> None:
    for name in ("a.txt", "leak.txt"):
        write(Path("site"), **{name: b"1"})
        dws("deploy site --to /leak")
    dws("rollback /leak")
    dws("why /leak/leak.txt", 3)
    assert "no longer served" in dws("rollback /leak 1 --grace 0").stderr
    assert "a grace period of 3 d" in dws("releases /leak").stderr
