"""The rule for an application's private bucket that the application's domain publishes."""

import pytest

from dws.doctor.rules.tenancy import app_bucket_findings, published_files, writable_folders
from dws.tenancy.config import ClusterConfig, PasswordSetting
from dws.tenancy.records import AccessKey, Bucket, Domain, Proxy, Rule

DOMAIN = Domain("wiki.test", "/wiki/")
UPLOAD, HOME, STATIC = "/wiki/uploads/salaries.csv", "/wiki/index.html", "/wiki/static/app.css"


def findings(names, **fields):
    config = ClusterConfig()
    config.buckets, config.domains = {"wiki": Bucket("wiki", public=False)}, {DOMAIN.host: DOMAIN}
    vars(config).update(fields)
    files = published_files(config, DOMAIN, ["/wiki/", "/wiki/inner/"], names)
    return list(app_bucket_findings(DOMAIN, files, writable_folders(config, 1e9)))


def keys(**grants):
    return {"keys": {"ID": AccessKey("app", "ID", **grants)}}


CASES = {
    "an empty bucket": ([], keys(objects=("/wiki/",)), ""),
    "uploads": ([UPLOAD], {}, "notice"),
    "uploads of an objects key": ([UPLOAD], keys(objects=("/wiki/",)), "problem"),
    "uploads of a key for their folder": ([STATIC, UPLOAD], keys(write=("/wiki/uploads/",)), "problem"),
    "a key for another folder": ([UPLOAD], keys(write=("/wiki/static/",)), "notice"),
    "keys that store no files": ([UPLOAD], keys(read=("/wiki/",), deploy=("/wiki/",)), "notice"),
    "a revoked key": ([UPLOAD], keys(write=("/wiki/",), revoked_at=1.0), "notice"),
    "static files": ([STATIC, "/wiki/_headers"], keys(write=("/wiki/",)), ""),
    "a site": ([HOME, UPLOAD], {}, ""),
    "a site that a key uploads": ([HOME, UPLOAD], keys(write=("/wiki/",)), "notice"),
    "files that an inner app hides": (["/wiki/inner/a"], {}, ""),
    "files that a proxy hides": ([UPLOAD], {"proxies": {"wiki.test": [Proxy("wiki.test", "/uploads")]}}, ""),
    "a public bucket": ([UPLOAD], {"buckets": {"wiki": Bucket("wiki", public=True)}}, ""),
    "a closed prefix": ([UPLOAD], {"private": ("/wiki/uploads/",)}, ""),
    "a password": ([UPLOAD], {"passwords": {("/wiki/", False): PasswordSetting("/wiki/")}}, ""),
}


@pytest.mark.parametrize(("names", "fields", "level"), CASES.values(), ids=CASES)
def test_published_files_are_reported_if_they_look_like_the_data_of_an_app(names, fields, level):
    assert "".join(it.level for it in findings(names, **fields)) == level


def test_finding_names_a_file_the_key_and_the_remedy():
    [finding] = findings([UPLOAD], **keys(objects=("/wiki/",)))
    assert "such as /uploads/salaries.csv; the access key app stores" in finding.text
    assert "move them to a bucket that has no domain" in finding.next


@pytest.mark.parametrize(("methods", "is_published"), [((), False), (("POST",), True)])
def test_proxy_of_a_rule_hides_the_files_only_if_it_takes_every_request(methods, is_published):
    rule = Rule(path="/api/*", methods=methods, proxy=("10.0.0.7:80",))
    domain = Domain(DOMAIN.host, DOMAIN.prefix, rules=(rule,))
    config = ClusterConfig().with_records(Bucket("wiki", public=False), domain)
    assert bool(published_files(config, domain, [], ["/wiki/api/a.txt"])) == is_published
