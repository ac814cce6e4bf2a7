"""What plans and exports show of `match_headers` and of marks, and how an export is applied again."""

import pytest

from dws.config.change import Change
from dws.config.entries import entries_for
from dws.config.views import details_of, table_for
from dws.declared.file import file_text
from dws.declared.sections import SECTIONS
from dws.errors import ConfigError
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import view_of
from tests.declared.test_dropping import BUCKET, DOMAIN, applied

HIDDEN = "(hidden)"


def token_rules(*tokens_and_ports):
    rules = (
        f'{{ match_headers = {{ X-Key = "{token}" }}, proxy = ["10.0.0.7:{port}"] }}'
        for token, port in tokens_and_ports
    )
    return f"{DOMAIN}rules = [{', '.join(rules)}]"


def exported(section, name, record):
    return file_text("a", [(SECTIONS[section], name, table_for(record))]).partition("\n")[2]


def test_export_hides_only_secrets_and_applies_again_without_a_change():
    conditions = 'Authorization = "Bearer sesame", User-Agent = "*bot*", X-Beta = "1", Cookie = false'
    text = f"""{DOMAIN}rules = [
        {{ match_headers = {{ {conditions} }}, respond = 200, request_headers = {{ A = "sesame" }} }},
        {{ match_headers = {{ X-Key = "sesame-1" }}, respond = 204 }},
        {{ match_headers = {{ X-Key = "sesame-2" }}, respond = 204 }},
    ]"""
    config, _ = applied(ClusterConfig(), text)
    export = exported("domains", "a.test", domain := config.domains["a.test"])
    assert 'authorization = "(hidden)", user-agent = "*bot*", x-beta = "1", cookie = false' in export
    assert "sesame" not in f"{export}{details_of(Change.to(ClusterConfig(), domain))}{view_of(domain)}"
    assert applied(config, export)[0].domains["a.test"] == domain


@pytest.mark.parametrize(
    ("before", "after", "tokens"),
    [
        ([("ann", 1)], [(HIDDEN, 2)], ["ann"]),
        ([("ann", 1)], [("bob", 1), (HIDDEN, 1)], ["bob", "ann"]),
        ([("ann", 1), ("bob", 2)], [(HIDDEN, 2), (HIDDEN, 1)], ["bob", "ann"]),
        ([("ann", 1), ("bob", 2)], [(HIDDEN, 2)], ["bob"]),
        ([("ann", 1), ("bob", 1)], [(HIDDEN, 1)], None),
        ([], [(HIDDEN, 1)], None),
    ],
)
def test_hidden_token_stays_with_its_rule_and_is_never_guessed(before, after, tokens):
    config, _ = applied(ClusterConfig(), token_rules(*before))
    if tokens is None:
        with pytest.raises(ConfigError, match="cannot tell which stored value"):
            applied(config, token_rules(*after))
    else:
        rules = applied(config, token_rules(*after))[0].domains["a.test"].rules
        assert [it.match_headers["x-key"] for it in rules] == tokens


def test_marks_are_exported_and_audited():
    of_bucket = 'public_despite_guards = ["staff/", "*"]'
    of_domain = '{ path = "/staff", public = true }'
    before, _ = applied(ClusterConfig(), BUCKET + DOMAIN)
    after, _ = applied(before, f"{BUCKET}{of_bucket}\n{DOMAIN}rules = [{of_domain}]")
    bucket, domain = after.buckets["media"], after.domains["a.test"]
    assert bucket.public_despite_guards == ("staff/", "")
    assert of_bucket in exported("buckets", "media", bucket)
    assert of_domain in exported("domains", "a.test", domain)
    for record in (bucket, domain):
        assert "despite guards" in entries_for(Change.to(before, record), before)[0].detail
