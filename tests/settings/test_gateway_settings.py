"""How a gateway shows pages: its mode, public URLs and sites, as people write them in each place."""

import re
from pathlib import Path
from typing import Any

import pytest

from dws.cli.nodes.node_settings import build, resolve
from dws.cli.session import Session
from dws.errors import ConfigError
from dws.settings.declarations import declared_for
from dws.settings.parsers import parse_bool, parse_mode, parse_public_urls, parse_sites
from dws.settings.resolution import Settings
from dws.supervisor.options import ClusterOptions
from dws.supervisor.wanted import Situation, wanted_nodes
from dws.web.sites.gateway import GatewaySettings


@pytest.mark.parametrize(
    ("text", "sites"),
    [
        ("www.example.org=/www", {"www.example.org": "/www"}),
        (" WWW.Example.ORG:8080 = www/ ", {"www.example.org": "/www"}),
        ("https://www.example.org/=./www/", {"www.example.org": "/www"}),
        ("www.example.org.=/", {"www.example.org": ""}),
        ("localhost=/a b/ü", {"localhost": "/a b/ü"}),
        ("bücher.example=/b", {"xn--bcher-kva.example": "/b"}),
        ("192.0.2.1=/a,[2001:DB8::1]:80=/b", {"192.0.2.1": "/a", "2001:db8::1": "/b"}),
        ("a.test=/x,y,b.test=/z", {"a.test": "/x,y", "b.test": "/z"}),
        ("a.test=/x,A.test:80=/x/", {"a.test": "/x"}),
        ("", {}),
    ],
)
def test_parse_sites_normalizes_hosts_and_prefixes(text: str, sites: dict[str, str]) -> None:
    assert parse_sites(text) == sites


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("www.example.org", "www.example.org=/www"),
        ("=/www", "not a host name"),
        ("*.example.org=/www", "not a host name"),
        ("-a.test=/www", "not a host name"),
        ("a b.test=/www", "not a host name"),
        (f"{'a' * 64}ü.test=/www", "not a host name"),
        (f"{'a.' * 200}test=/www", "not a host name"),
        ("a.test=/x/../y", "'..' segment"),
        ("a.test=/_dws", "reserved"),
        ("a.test=/x,a.test:80=/y", "two sites, /x and /y"),
    ],
)
def test_parse_sites_refuses_invalid_input_with_a_reason(text: str, said: str) -> None:
    with pytest.raises(ValueError, match=re.escape(said)):
        parse_sites(text)


@pytest.mark.parametrize(
    ("text", "urls"),
    [
        ("https://www.example.org", ("https://www.example.org",)),
        ("HTTPS://WWW.Example.org:443/", ("https://www.example.org",)),
        ("http://a.test:8080, https://b.test", ("http://a.test:8080", "https://b.test")),
        ("http://[::1]:80", ("http://[::1]",)),
    ],
)
def test_parse_public_urls_splits_and_normalizes_urls(text: str, urls: tuple[str, ...]) -> None:
    assert parse_public_urls(text) == urls


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("www.example.org", "is not a URL"),
        ("ftp://a.test", "is not a URL"),
        ("https://", "is not a URL"),
        ("https://a.test/pages", "no path, query or user"),
        ("https://a.test?x", "no path, query or user"),
        ("http://user@a.test", "no path, query or user"),
        ("http://a.test:x", "Port"),
        ("http://a_b c.test", "is not a host name"),
    ],
)
def test_parse_public_urls_refuses_invalid_urls(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_public_urls(text)


def test_mode_and_bool_parsers_accept_only_known_words() -> None:
    assert (parse_mode(" Proxy "), parse_bool("True"), parse_bool("no")) == ("proxy", True, False)
    with pytest.raises(ValueError, match="neither redirect nor proxy"):
        parse_mode("reverse")
    with pytest.raises(ValueError, match="neither true nor false"):
        parse_bool("maybe")


FILE = """
[serve]
mode = "proxy"
listings = true
public_url = ["https://a.test", "https://b.test"]
[sites]
www.a.test = "/a"
"B.test:80" = "b"
"""
SITES = {"www.a.test": "/a", "b.test": "/b"}


def front(tmp_path: Path, file: str, environ: dict[str, str], **flags: Any) -> GatewaySettings:
    (tmp_path / "dws.toml").write_text(file)
    session = Session()
    session.settings = Settings.load(environ, tmp_path)
    session.flags = {each.key: flags[each.field] for each in declared_for("gateway") if each.field in flags}
    return build(GatewaySettings, resolve(session, "gateway"), name="g", port=0)


def test_flag_overrides_environment_which_overrides_file(tmp_path: Path) -> None:
    told = front(tmp_path, FILE, {})
    assert (told.mode, told.listings, told.sites) == ("proxy", True, SITES)
    assert told.public_urls == ("https://a.test", "https://b.test")
    environ = {"DWS_SITES": "c.test=/c", "DWS_LISTINGS": "no", "DWS_PUBLIC_URL": "https://c.test"}
    told = front(tmp_path, FILE, environ)
    assert (told.listings, told.sites, told.public_urls) == (False, {"c.test": "/c"}, ("https://c.test",))
    told = front(tmp_path, FILE, environ, sites=("d.test=/d", "e.test=/e"), listings=True)
    assert (told.listings, told.sites) == (True, {"d.test": "/d", "e.test": "/e"})
    told = front(tmp_path, "", {})
    assert (told.mode, told.listings, told.public_urls, told.sites) == ("redirect", False, (), {})
    assert told.max_stale_s == 0.0


def gateway_flags(**settings: object) -> tuple[str, ...]:
    options = ClusterOptions(data=Path(), http_port=0, node_settings=settings)
    return next(it.arguments for it in wanted_nodes(Situation(options=options)) if it.role == "gateway")


def test_max_stale_accepts_a_duration_with_or_without_a_unit(tmp_path: Path) -> None:
    assert front(tmp_path, FILE, {}, max_stale_s="1s").max_stale_s == 1.0
    assert front(tmp_path, FILE, {"DWS_MAX_STALE_S": "2m"}).max_stale_s == 120.0
    file = '[serve.gateway]\nmode = "proxy"\nmax_stale_s = 0.5'
    assert front(tmp_path, file, {}).max_stale_s == 0.5
    flags = gateway_flags(mode="proxy", max_stale_s=1.5)
    assert front(tmp_path, FILE, {}, max_stale_s=flags[flags.index("--max-stale") + 1]).max_stale_s == 1.5


@pytest.mark.parametrize(
    ("file", "said"),
    [
        ('[serve]\nmode = "both"', "serve.mode in "),
        ('[sites]\n"a b" = "/a"', "sites in "),
        ("[serve]\nmode = true", "serve.mode"),
        ('sites = "/www"', "sites in "),
        ('[sites]\n"a.test" = "/a"', "require proxy mode"),
        ("[serve]\nmax_stale_s = 1", "requires proxy mode"),
        ('[serve]\nmax_stale_s = "soon"', "serve.max_stale_s in "),
        ('[serve]\nmax_stale_s = "2d"', "up to a day"),
    ],
)
def test_invalid_settings_file_raises_an_error_with_the_key_or_cause(
    tmp_path: Path, file: str, said: str
) -> None:
    with pytest.raises(ConfigError) as raised:
        front(tmp_path, file, {})
    assert said in str(raised.value)


def test_cluster_passes_gateway_settings_as_flags() -> None:
    flags = gateway_flags(mode="proxy", listings=True, public_urls=("https://a.test",), sites=SITES)
    expected = "--mode proxy --listings --public-url https://a.test --site www.a.test=/a,b.test=/b"
    assert " ".join(flags).endswith(expected)
