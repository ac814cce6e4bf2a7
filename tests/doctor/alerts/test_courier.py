"""Delivery by real sender processes to servers on loopback."""

import ssl
import subprocess
import sys
from base64 import b64encode
from contextlib import closing

import psutil
import pytest
from aiosmtpd.smtp import AuthResult

from dws.doctor.alerts.courier import Courier
from dws.doctor.alerts.messages import Outcome
from dws.doctor.alerts.rendering import subject_of
from loadgen.bench.self_signed import self_signed
from tests.doctor.alerts.receivers import Mailbox, Webhook
from tests.doctor.alerts.samples import HEARTBEAT, MARKUP, PROBLEM, awaited, delivered
from tests.support.ports import free_port
from tests.support.waiting import until


def senders() -> list[psutil.Process]:
    running = [it for it in psutil.Process().children(True) if it.status() != psutil.STATUS_ZOMBIE]
    return [it for it in running if "dws.doctor.alerts.sender" in it.cmdline()]


def test_webhook_gets_exact_json_and_mail_gets_plain_text():
    with Webhook() as hook, Mailbox() as mailbox:
        assert (
            delivered(MARKUP, f"http://u:p%40@{hook.address}/a?b", f"{mailbox.url}&name=Shop")
            == [Outcome()] * 2
        )
    (request,), (mail,) = hook.requests, mailbox.mails
    assert (request.method, request.path, request.headers["Authorization"]) == (
        "POST",
        "/a?b",
        "Basic dTpwQA==",
    )
    assert request.json["new"][0]["text"] == MARKUP.new[0].text
    assert (mail["Subject"], mail["Bcc"], mail.get_content_type()) == (subject_of(MARKUP), None, "text/plain")
    assert r"/ü\r\nBcc: x ``` <!channel> @room <b>&lt;" in mail.get_content()


@pytest.mark.parametrize("scheme", ["http", "ntfy"])
def test_http_failures_name_their_cause(scheme):
    with (
        Webhook() as target,
        Webhook(302, {"Location": target.url}) as moved,
        Webhook(429, {"Retry-After": "90"}) as busy,
    ):
        addresses = moved.address, busy.address, f"127.0.0.1:{free_port()}"
        redirect, limit, down = delivered(PROBLEM, *(f"{scheme}://{it}/secret" for it in addresses))
    assert "redirects are not followed" in redirect.error and not target.requests
    assert limit == Outcome("the receiver answered HTTP 429 Too Many Requests", 90)
    assert down.error == "the connection failed: Connection refused"


def test_mail_and_tls_failures_name_their_cause(tmp_path):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*self_signed(tmp_path / "tls", "a.test"))
    with (
        Mailbox("550 5.7.1 Relaying denied") as plain,
        Mailbox(tls_context=tls, authenticator=lambda *_: AuthResult(success=False, handled=False)) as secure,
        Webhook(tls=tls) as hook,
    ):
        login = secure.url.replace("://", "s://u:secret@")
        causes = {
            plain.url: "550 5.7.1 Relaying denied", plain.url.replace("://", "s://"): "STARTTLS",
            login: "not trusted", f"{login}&verify=no": "535 5.7.8 Authentication", hook.url: "not trusted",
        }  # fmt: skip
        for cause, outcome in zip(causes.values(), delivered(PROBLEM, *causes), strict=True):
            assert cause in outcome.error


def test_login_reaches_the_server_as_typed():
    typed = ("ann@a.localhost:secret", "bob:a:b::c", "cy+1@a.localhost::p@ss@", "di:[a]&=;\\100%")
    logins = {it: it for it in typed} | {"ed%40a.localhost:a%2Fb%2541": "ed@a.localhost:a/b%41"}
    seen = set()

    def note(*arguments):
        seen.add(b":".join(arguments[-1]).decode())
        return AuthResult(success=False, handled=False)

    with Mailbox(authenticator=note, auth_require_tls=False) as mailbox, Webhook() as hook:
        urls = [mailbox.url.replace("://", f"://{it}@") for it in logins]
        delivered(PROBLEM, *urls, f"json://u@a.localhost:a:b@{hook.address}")
    assert seen == set(logins.values())
    assert hook.requests[0].headers["Authorization"] == f"Basic {b64encode(b'u@a.localhost:a:b').decode()}"


def test_heartbeat_suits_healthchecks_and_uptime_kuma():
    with Webhook() as known, Webhook(body=b"OK (not found)") as unknown, Webhook() as kuma:
        kuma.answer = lambda request: (200 if request.method == "GET" else 404, {}, b"")
        outcomes = delivered(HEARTBEAT, known.url, kuma.url, unknown.url)
    assert [it.error for it in outcomes] == ["", "", "the monitor has no check with this URL"]
    assert [it.method for it in known.requests] == ["POST"]


def test_proxy_variables_apply(monkeypatch):
    with Webhook(407) as proxy, Webhook() as hook:
        monkeypatch.setenv("https_proxy", f"http://{proxy.address}")
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.delenv("NO_PROXY", raising=False)
        outcomes = delivered(PROBLEM, f"https://{hook.address}/a", f"ntfys://{hook.address}/a")
    assert outcomes == [Outcome("the proxy answered HTTP 407")] * 2


def test_silent_receiver_fails_at_the_deadline():
    with Webhook(delay_s=600) as silent, closing(Courier(deadline_s=1)) as courier:
        courier.send({"a": (silent.url, PROBLEM)})
        assert awaited(courier, 1) == {"a": Outcome("the receiver did not answer within 1 s")}
        assert not senders()


@pytest.mark.slow
def test_silent_receivers_use_few_processes_and_delay_no_webhook():
    with Webhook(delay_s=600) as silent, Webhook() as hook, closing(Courier(deadline_s=60)) as courier:
        for name, server in zip("abcd", (silent, silent, silent, hook), strict=True):
            courier.send({name: (f"ntfy://{server.address}/secret", PROBLEM)})
        until(lambda: len(silent.requests) == 3, "the requests")
        first, _, _ = senders()
        assert "secret" not in str(first.cmdline())
        courier.send({"slow": (silent.url, PROBLEM), "fast": (hook.url, PROBLEM)})
        assert awaited(courier, 1) == {"fast": Outcome()}
        first.kill()
        outcomes = awaited(courier, 2)
        assert outcomes.pop("d") == Outcome() and "status -9" in outcomes.popitem()[1].error
    assert not senders()


def test_sender_dies_with_its_parent():
    program = """
import sys
from dws.doctor.alerts.courier import Courier, Message
courier = Courier(600)
courier.send({"a": (sys.argv[1], Message("test", "shop", "h1", 0))})
input()
"""
    with (
        Webhook(delay_s=600) as silent,
        subprocess.Popen([sys.executable, "-c", program, silent.url], stdin=subprocess.PIPE) as parent,
    ):
        until(lambda: silent.requests, "the request")
        (sender,) = senders()
        sender.suspend()  # so that its own timeout cannot end it
        parent.kill()

        def has_ended() -> bool:
            try:
                return sender.status() == psutil.STATUS_ZOMBIE
            except psutil.NoSuchProcess:
                return True

        until(has_ended, "the end of the sender")
