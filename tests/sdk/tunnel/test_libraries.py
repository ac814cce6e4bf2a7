"""Python programs that reach a real cluster through its gateway."""

import copy

import fsspec
import pytest

import dws
from dws.apps.cluster import _default_destination, shared_client
from dws.auth.profiles import Login, Profiles, save_profiles
from dws.filesystem import DwsFileSystem
from dws.protocol.addresses import EXAMPLE
from dws.settings.destination import LocalCluster
from loadgen.bench.peers import Missing
from tests.cluster.conftest import close_shared_clients
from tests.sdk.tunnel.networks import check_transfers
from tests.support.launcher.supervised import SITE
from tests.support.waiting import WITHIN_S
from tests.web.sites.nginx_front import Front

URL, BALANCER = "https://127.0.0.1:1", "tcp://127.0.0.1:1"
STAGING = "https://127.0.0.1:2"
LOGINS = Profiles({"prod": Login(URL, "p"), "staging": Login(STAGING, "s")}, "prod")


@pytest.fixture(autouse=True)
def shared_clients(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr("dws.apps.cluster.find_local_cluster", lambda _: LocalCluster.ABSENT)
    _default_destination.cache_clear()
    yield
    _default_destination.cache_clear()
    close_shared_clients()


@pytest.mark.parametrize(
    ("variables", "arguments", "address"),
    [
        ({}, {}, URL),
        ({"DWS_TOKEN": ""}, {}, EXAMPLE),
        ({"DWS_BALANCER": BALANCER}, {}, BALANCER),
        ({"DWS_KEYS": "keys"}, {}, EXAMPLE),
        ({"DWS_DATA": "data"}, {}, EXAMPLE),
        ({}, {"balancer": BALANCER}, BALANCER),
        ({"DWS_BALANCER": BALANCER}, {"token": "t"}, URL),
        ({"DWS_KEY": "unused"}, {"balancer": URL}, URL),
    ],
)
def test_balancer_settings_take_precedence_over_dws_gateway(monkeypatch, variables, arguments, address):
    for name, value in ({"DWS_GATEWAY": URL, "DWS_TOKEN": "t"} | variables).items():
        monkeypatch.setenv(name, value)
    assert shared_client(**arguments).balancer == address


@pytest.mark.parametrize(
    ("variables", "toml", "address"),
    [
        ({}, "", URL),
        ({"DWS_PROFILE": "staging"}, "", STAGING),
        ({"DWS_GATEWAY": STAGING}, "", STAGING),
        ({"DWS_BALANCER": BALANCER}, "", BALANCER),
        ({}, 'profile = "staging"', STAGING),
        ({}, f'balancer = "{EXAMPLE}"', EXAMPLE),
        ({}, 'gateway = "https://127.0.0.1:3"', EXAMPLE),
    ],
)
def test_settings_take_precedence_over_the_default_login(monkeypatch, tmp_path, variables, toml, address):
    save_profiles(LOGINS)
    (tmp_path / "dws.toml").write_text(toml)
    for name, value in (variables | {"DWS_CONFIG": str(tmp_path / "dws.toml")}).items():
        monkeypatch.setenv(name, value)
    assert shared_client().balancer == address


@pytest.mark.parametrize("token", ["", "t"])
def test_local_cluster_does_not_take_a_program_from_dws_gateway(monkeypatch, token):
    monkeypatch.setattr("dws.apps.cluster.find_local_cluster", lambda _: LocalCluster.RUNNING)
    monkeypatch.setenv("DWS_GATEWAY", "https://remote.invalid")
    monkeypatch.setenv("DWS_TOKEN", token)
    with pytest.raises(dws.ConfigError, match="runs on this computer"):
        shared_client()


def test_program_stays_with_a_local_cluster_that_stops(monkeypatch):
    save_profiles(LOGINS)
    for state in (LocalCluster.RUNNING, LocalCluster.ABSENT):
        monkeypatch.setattr("dws.apps.cluster.find_local_cluster", lambda _, state=state: state)
        assert shared_client().balancer == EXAMPLE


@pytest.mark.parametrize(("url", "token"), [("http://127.0.0.1:1", None), (f"{URL}1", None), (URL, "")])
def test_login_is_not_used_for_another_url_or_an_empty_token(url, token):
    save_profiles(LOGINS)
    with pytest.raises(dws.NotAllowed, match="requires an admin access key"):
        dws.connect(url, token=token)


@pytest.mark.slow
def test_client_and_fsspec_use_the_saved_login(shared_cluster):
    url, name = shared_cluster.gateway, f"/{shared_cluster.bucket()}/a"
    save_profiles(Profiles().with_login("prod", Login(url, shared_cluster.admin_token)))
    with fsspec.open(f"dws://{name}", "wb") as file:
        file.write(b"text")
    with dws.connect(f"{url}/", timeout_s=WITHIN_S) as client:
        assert client.get(name) == DwsFileSystem(url).cat(name) == b"text"


@pytest.mark.slow
def test_fsspec_works_with_a_token_and_does_not_show_it(shared_cluster, monkeypatch):
    token, name = shared_cluster.admin_token, f"/{shared_cluster.bucket()}/a"
    fs = DwsFileSystem(shared_cluster.gateway, token=token, timeout_s=WITHIN_S)
    fs.pipe(f"{name}.new", b"text")
    fs.mv(f"{name}.new", name)
    with fs.open(name) as file, copy.deepcopy(file) as second:  # this uses the protocol of pickle
        assert second.read() == copy.deepcopy(fs).cat(name) == b"text"
        assert token not in repr((fs, file, fs._client, fs.get_mapper(name)))
    assert fs.unstrip_protocol(name) == f"dws://{name}"
    with pytest.raises(ValueError, match="not in the cluster"):
        fs.cat(f"dws://127.0.0.1:1{name}")
    with pytest.raises(PermissionError, match="malformed"):
        DwsFileSystem(shared_cluster.gateway, token="wrong").cat(name)

    monkeypatch.setenv("DWS_GATEWAY", shared_cluster.gateway)
    monkeypatch.setenv("DWS_TOKEN", token)
    with fsspec.open(f"dws://{name}") as file:
        assert file.read() == b"text"
        assert token not in repr((file.__reduce_ex__(4), DwsFileSystem().to_json()))


@pytest.mark.slow
def test_transfers_and_deploys_work_behind_nginx(shared_cluster, tmp_path, monkeypatch):
    try:
        front = Front(tmp_path / "nginx", shared_cluster.gateway)
    except Missing as error:
        pytest.skip(f"not installed: {error}")
    monkeypatch.setenv("SSL_CERT_FILE", str(front.certificate))
    with front:
        url = front.https_url.replace("127.0.0.1", "localhost")
        with dws.connect(url, token=shared_cluster.admin_token, timeout_s=WITHIN_S) as client:
            check_transfers(client, shared_cluster.bucket())
            site = dws.Site(client, f"/{shared_cluster.bucket()}")
            for source in (SITE, SITE / "docs"):
                site.deploy(source, allow_losses=True)
            assert site.rollback().shown == 1


@pytest.mark.slow
@pytest.mark.parametrize(("name", "cause"), [("s3", "is an S3 endpoint"), ("console", "is the console")])
def test_other_front_end_is_recognized(shared_cluster, name, cause):
    client = dws.connect(getattr(shared_cluster, name), token=shared_cluster.admin_token, timeout_s=WITHIN_S)
    with client, pytest.raises(dws.DwsError, match=cause):
        client.status()
