"""Checking and masking the URLs of receivers. Nothing is sent."""

import subprocess
import sys

import pytest

from dws.doctor.alerts.urls import checked_url, masked
from dws.errors import ConfigError


@pytest.mark.parametrize(("typed", "stored"), [
    (' "HTTPS://A.test/Hook"\r\n', "https://a.test/Hook"),
    ("https://bücher.test/ü%20", "https://xn--bcher-kva.test/%C3%BC%20"),
    ("http://u:p@[::1]:81/api/push/x?status=up&ping=", "http://u:p@[::1]:81/api/push/x?status=up&ping="),
])  # fmt: skip
def test_typed_url_is_cleaned(typed, stored):
    assert checked_url(typed, is_heartbeat=True) == stored


@pytest.mark.parametrize(("typed", "cause"), [
    ("", "complete URL"), ("secret@a.test", "not a complete URL"), ("https://a.test/\nsecret", "control"),
    ("https://u:secret/x@a.test", "%2F"), ("https://[secret", "host name"), ("https://a..test", "host name"),
    ("https://a.test/#secret", "%23"), ("https://a.test/" + "secret" * 200, "limit"),
    ("ntfy://secret", "every minute"), ("https://hooks.slack.com/services/T/B/secret", "every minute"),
])  # fmt: skip
def test_refusal_names_the_cause_but_not_the_url(typed, cause):
    with pytest.raises(ConfigError, match=cause) as refusal:
        checked_url(typed, is_heartbeat=True)
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(("url", "shown"), [
    ("https://secret:secret@a.test:81/secret?secret", "https://a.test:81/***"),
    ("https://secretsecret1.m.a.test", "https://***.m.a.test/***"),
    ("https://hooks.slack.com/services/T1/B2/secret", "https://hooks.slack.com/*** (B2)"),
    ("mailtos://u:secret@a.test?to=ops@a.test", "mailtos://a.test/*** (ops@a.test)"),
    ("mailtos://u:s@ec.ret/x@a.test", "mailtos://***"),
    ("mailtos://a.test?pass=s%26to=ec@ret", "mailtos://***"),
    ("slack://xoxb-secret/#ops", "slack://*** (#ops)"), ("tgram://1:secret/-42", "tgram://*** (-42)"),
    ("ntfy://secret/secret", "ntfy://***"), ("ntfys://a.test/secret", "ntfys://a.test/***"),
    ("pbul://o.secret", "pbul://***"), ("new://sec.ret", "new://***"), ("secret", "***"),
])  # fmt: skip
def test_masked_url_has_no_secret(url, shown):
    assert masked(url) == shown


def test_mail_url_with_a_slash_in_its_password_is_refused():
    with pytest.raises(ConfigError, match="%2F") as refusal:
        checked_url("mailtos://u:p@ss/secret@a.test?to=ops@a.test", is_heartbeat=False)
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize("url", ["http://u:secret@a.test", "gotify://a.test/secret"])
def test_secret_over_plain_http_is_refused(url):
    with pytest.raises(ConfigError, match=f"use {url.partition(':')[0]}s://") as caught:
        checked_url(url, is_heartbeat=False)
    assert "secret" not in str(caught.value)


def test_password_may_go_over_plain_http_with_consent(monkeypatch):
    monkeypatch.setenv("DWS_ALLOW_HTTP", "1")
    assert checked_url("http://u:p@a.test/", is_heartbeat=False) == "http://u:p@a.test/"


def test_apprise_and_the_command_line_stay_unloaded():
    program = """
import sys, dws.doctor.alerts.courier, dws.doctor.alerts.sender, dws.doctor.alerts.urls as urls
try:
    urls.checked_url("tgram://1:secret", is_heartbeat=False)
except dws.ConfigError as error:
    print(error)
assert not {"apprise", "requests", "click"} & set(sys.modules)
"""
    assert b"the chat is missing" in subprocess.check_output([sys.executable, "-c", program])
