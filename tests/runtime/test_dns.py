"""A host's name that leads nowhere is told, at once, and nobody waits for who looks it up."""

import logging
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from dws.cli.program import program
from dws.errors import Unreachable
from dws.runtime.dns import Addresses, log_unknown, look_up
from patterns.zeromq.resolver import resolve
from tests.support.name_server import reset_resolver
from tests.support.waiting import until

UNKNOWN = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
NO_SERVER = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
PLACE = "tcp://balancr:5600"


@pytest.fixture(autouse=True)
def empty_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    reset_resolver(monkeypatch)


def answer(monkeypatch: pytest.MonkeyPatch, error: Exception | None) -> None:
    def getaddrinfo(*_: Any) -> list[Any]:
        if error is not None:
            raise error
        return [(2, 1, 6, "", ("192.0.2.1", 0))]

    reset_resolver(monkeypatch)
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def test_lookup_distinguishes_success_temporary_failure_and_unknown_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answer(monkeypatch, None)
    assert look_up(PLACE, 30.0) == ""
    answer(monkeypatch, NO_SERVER)
    assert look_up(PLACE, 30.0) == (
        "cannot resolve balancr at the moment: temporary failure in name resolution"
    )
    answer(monkeypatch, UNKNOWN)
    with pytest.raises(Unreachable, match="cannot resolve balancr: unknown host"):
        look_up(PLACE, 30.0)


def names(monkeypatch: pytest.MonkeyPatch, known: dict[str, list[str]]) -> None:
    def getaddrinfo(host: str, *_: Any) -> list[Any]:
        if host not in known:
            raise UNKNOWN
        return [(2, 1, 6, "", (address, 0)) for address in known[host]]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def test_lookup_succeeds_if_any_host_resolves(monkeypatch: pytest.MonkeyPatch) -> None:
    names(monkeypatch, {"b": ["192.0.2.2"]})
    assert look_up("tcp://a:1,tcp://b:1,tcp://c:1", 30.0) == ""
    with pytest.raises(Unreachable, match="cannot resolve a or c: unknown host"):
        look_up("tcp://a:1, tcp://c:1", 30.0)


def test_only_names_with_several_addresses_are_expanded_and_refreshed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    known = {"many": ["192.0.2.1", "192.0.2.2"], "one": ["192.0.2.3"]}
    names(monkeypatch, known)
    addresses = Addresses(["tcp://many:5600", "tcp://one:5600", "tcp://none:5600", "tcp://192.0.2.2:5600"])

    def found(now: float) -> list[str]:
        addresses.look_up(now)
        until(lambda: addresses.look_up(now) and not addresses.is_pending, "the look-up is over")
        return addresses.look_up(now)

    rest = ["tcp://one:5600", "tcp://none:5600"]
    assert found(10.0) == ["tcp://192.0.2.1:5600", "tcp://192.0.2.2:5600", *rest]
    known["many"] = ["192.0.2.4", "192.0.2.5"]
    assert found(11.0)[0] == "tcp://192.0.2.1:5600", "they were looked up a moment ago"
    until(lambda: resolve("many").addresses == known["many"], "the new answer")
    assert found(20.0) == ["tcp://192.0.2.4:5600", "tcp://192.0.2.5:5600", *rest, "tcp://192.0.2.2:5600"]
    del known["many"]
    assert found(30.0)[0] == "tcp://192.0.2.4:5600", "what was known may still hold"


def test_ipv6_addresses_are_used_only_for_a_name_without_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    names(monkeypatch, {"both": ["2001:db8::1", "192.0.2.1"], "six": ["2001:db8::2", "2001:db8::3"]})
    addresses = Addresses(["tcp://both:1", "tcp://six:1", "tcp://[2001:db8::3]:1"])
    assert addresses.named == ["tcp://both:1", "tcp://six:1"]
    until(lambda: addresses.look_up(10.0) and not addresses.is_pending, "the lookup is over")
    assert addresses.look_up(10.0) == ["tcp://both:1", "tcp://[2001:db8::2]:1", "tcp://[2001:db8::3]:1"]


@pytest.mark.usefixtures("stuck")
def test_address_lookup_does_not_block_while_dns_is_pending() -> None:
    addresses = Addresses([PLACE])
    assert addresses.look_up(10.0) == addresses.look_up(20.0) == [PLACE]
    assert addresses.is_pending


@pytest.fixture
def stuck(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A resolver whose name server does not answer until the test is over."""
    is_over, found = threading.Event(), [(2, 1, 6, "", ("192.0.2.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: is_over.wait() and found)
    yield
    is_over.set()


@pytest.mark.usefixtures("stuck")
def test_unresponsive_name_server_does_not_block_the_caller() -> None:
    assert look_up(PLACE, 0.01) == "the DNS lookup of balancr has not finished yet"
    log_unknown(PLACE)


def test_unknown_host_is_logged_as_an_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    answer(monkeypatch, UNKNOWN)
    with caplog.at_level(logging.ERROR):
        log_unknown(PLACE)
        until(lambda: caplog.messages, "it is logged")
    assert caplog.messages == ["cannot resolve balancr: name or service not known; retrying"]


def test_command_reports_an_unknown_host_instead_of_timing_out(monkeypatch: pytest.MonkeyPatch) -> None:
    answer(monkeypatch, UNKNOWN)
    done = CliRunner().invoke(program, ["-b", PLACE, "--timeout", "600", "ls"], env={"DWS_CONFIG": ""})
    assert done.exit_code == 4
    assert "cannot resolve balancr: unknown host" in done.stderr


def test_endpoints_are_kept_while_their_file_is_missing(tmp_path: Path) -> None:
    file = tmp_path / "balancers"
    file.write_text("tcp://127.0.0.2:1")
    addresses = Addresses([f"file://{file}"])
    file.unlink()
    assert addresses.look_up(1.0) == ["tcp://127.0.0.2:1"]
    file.write_text("tcp://127.0.0.3:1")
    assert addresses.look_up(1.2) == ["tcp://127.0.0.3:1"]
