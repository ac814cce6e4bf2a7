"""What Apprise's plugins send for dws. A mock takes the place of the HTTP transport."""

import io
import json
import re
import socket
from types import SimpleNamespace
from urllib.parse import unquote_plus

import pytest
import requests
from apprise import URLBase

from dws.doctor.alerts.apprise_client import notify
from dws.doctor.alerts.rendering import (
    SERVICES,
    as_chat_html,
    as_code_block,
    as_html,
    as_paragraphs,
    as_plain,
    service_scheme,
)
from dws.doctor.alerts.urls import masked
from tests.doctor.alerts.samples import MARKUP, PROBLEM

pytestmark = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")  # Apprise's mail plugin imports it

SLACK = "https://hooks.slack.com/services/T1/B2/secret"
TEAMS = "workflows/1/triggers/manual/paths/invoke?api-version=1&sp=%2Ftriggers&sv=1.0&sig=secret"
URLS = [
    SLACK, "slack://xoxb-1-secret/#ops", "https://ptb.discord.com/api/v10/webhooks/1/secret?thread_id=2",
    "tgram://1:secret/42", "matrixs://u:secret@a.test/#ops?discovery=no", "mmosts://a.test/secret",
    f"https://a.environment.api.powerplatform.com:443/powerautomate/automations/direct/{TEAMS}",
    "https://chat.googleapis.com/v1/spaces/A/messages?key=secret&token=secret%3D",
    "rockets://secret/secret@a.test", f"zulip://bot@org/secret{'a' * 26}/ops",
    "signals://a.test/15555550100/15555550101", "https://ntfy.sh/secret", "ntfy://secret?priority=high",
    "gotifys://a.test/secret", "pover://secret@secret", "pbul://o.secret", "jsons://a.test/?+X-Key=secret",
    "twilio://AC1:secret@15555550100/15555550101", "mailgun://u@a.test/secret/ops@a.test",
    *(f"{it}://secret:dws@a.test/ops@a.test" for it in ("brevo", "postmark", "resend", "sendgrid")),
]  # fmt: skip
FORBIDDEN = {
    as_plain: [], as_html: ["<b>"], as_chat_html: ["<b>", "@room"], as_paragraphs: ["<", "[a]", "@room"],
    as_code_block: ["<", " ``` ", "@room", "https://"],
}  # fmt: skip


@pytest.fixture(autouse=True)
def remote(monkeypatch):
    accepted = {"ok": True, "access_token": "t", "user_id": "@u:a.test", "room_id": "!r:a.test"}
    remote = SimpleNamespace(status=200, body=None, sent=[])

    def send(_, request, **__):
        remote.sent.append(request.body.decode() if isinstance(request.body, bytes) else request.body or "")
        response = requests.Response()
        response.status_code, response.request, response.url = remote.status, request, request.url
        response.raw = io.BytesIO(
            (remote.body or ("ok" if request.url == SLACK else json.dumps(accepted))).encode()
        )
        return response

    monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", send)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: pytest.fail("a plugin tried to connect"))
    monkeypatch.setattr(URLBase, "throttle", lambda *_, **__: None)
    # `notify` replaces these for the whole process.
    for name in ("default_hooks", "get_netrc_auth"):
        monkeypatch.setattr(requests.sessions, name, getattr(requests.sessions, name))
    return remote


def test_every_service_has_an_example():
    assert {SERVICES[service_scheme(url)] for url in [*URLS, "mailto://"]} == set(SERVICES.values())


@pytest.mark.parametrize("url", URLS)
def test_names_stay_text(remote, url):
    assert notify(url, MARKUP).error == ""
    (sent,) = (it for it in map(unquote_plus, remote.sent) if "is lost" in it)
    markup = SERVICES[service_scheme(url)].markup
    start = markup("|").partition("|")[0].strip()
    # Subjects and plain alternatives are not parsed.
    body = sent[re.search(rf"{start}(\n|\\n)?(dws shop: )?Problem", sent).start() :].partition("UTC.")[0]
    assert "is lost" in body and not [it for it in FORBIDDEN[markup] if it in body]


@pytest.mark.parametrize("url", URLS)
def test_failure_has_a_cause_and_no_secret(remote, url):
    remote.status, remote.body = 403, json.dumps({"error": f"revoked: secret{'a' * 26} at {url}"})
    error = notify(url, PROBLEM).error
    assert "403 Forbidden: revoked" in error and "secret" not in error + masked(url)


@pytest.mark.parametrize(("url", "cause"), [
    ("dbus://a", "kind of URL"), ("syslog://a", "kind of URL"), ("fcm://a/b?keyfile=FILE", "kind of URL"),
    (f"{SLACK}?template=FILE", "option template"), ("discord://1/secret?%54emplate=FILE", "option template"),
    ("tgram://1:secret/2?silent=1;template=FILE", "option template"), ("ntfy://secret?attach=FILE", "attach"),
    ("mailtos://u:secret@a.test?pgpprv=FILE", "option pgpprv"), ("ntfy://secret?format=markdown", "format"),
    ("mailtos://u:secret@a.test?too=a", "options"), ("mailto://u:secret@a.test", "unencrypted"),
    ("mailtos://u:secret@a.test?+Bcc=a", "options"), ("mailtos://u:secret@a.test?name=a%0Ab", "control"),
    ("mailtos://u:secret@a.test?to=ops", "invalid To"), ("mailtos://u:x/secret@a.test", "percent-encode"),
    *((f"mailtos://u@a.test:{it}secret@a.test?from=u@a.test", "%2F") for it in ("x/", "x?", "1?", "1#")),
    ("ntfys://u:x/secret@a.test/topic", "%2F"), ("mailtos://u:%absecret@a.test", "%25"),
    ("mailtos://u:äsecret@a.test", "ASCII"), ("mailtos://u:secret@?from=u@a.test", "server is missing"),
    ("slack://secret", "slack://TOKEN_A"), ("https://ntfy.sh/", "TOPIC"), ("tgram://1:", "CHAT_ID"),
    ("https://api.telegram.org/bot1:secret/sendMessage", "tgram://BOT_TOKEN"),
])  # fmt: skip
def test_unsafe_or_incomplete_url_is_refused(remote, tmp_path, url, cause):
    error = notify(url.replace("FILE", str(tmp_path / "file")), PROBLEM).error
    assert cause in error and "secret" not in error and not remote.sent
