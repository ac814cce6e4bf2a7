"""The `dws doctor` rules for buckets and access keys."""

import pytest

from dws.doctor.rules import tenancy as rules
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import AccessKey, Bucket

NOW, DAY = 1e9, 86_400


def config_of(*buckets: Bucket, private: tuple[str, ...] = ()) -> ClusterConfig:
    config = ClusterConfig(private=private)
    config.buckets = {bucket.name: bucket for bucket in buckets}
    return config


@pytest.mark.parametrize(("root", "codes"), [(Bucket("/"), ["root-unset"]), (Bucket("/", False), [])])
def test_doctor_reports_a_root_without_stored_settings(root, codes) -> None:
    assert [it.code for it in rules.root_findings(root)] == codes


@pytest.mark.parametrize(
    ("bucket", "size_bytes", "codes"),
    [
        (Bucket("shop"), 1000, []),
        (Bucket("shop", quota_bytes=1000), 899, []),
        (Bucket("shop", quota_bytes=1000), 900, ["bucket-full"]),
        (Bucket("/", quota_bytes=1000), 2000, ["bucket-full"]),
        (Bucket("shop", quota_bytes=rules.LIFTED_QUOTA_BYTES), 0, ["quota-lifted"]),
    ],
)
def test_doctor_reports_nearly_full_buckets_and_lifted_quotas(
    bucket: Bucket, size_bytes: int, codes: list[str]
) -> None:
    assert [it.code for it in rules.quota_findings(config_of(bucket), {"shop": size_bytes}, {})] == codes


@pytest.mark.parametrize(
    ("key", "codes"),
    [
        (AccessKey("ci", "ID", sealed_for="here"), []),
        (AccessKey("ci", "ID", sealed_for="here", expires_at=NOW + 8 * DAY), []),
        (AccessKey("ci", "ID", sealed_for="here", expires_at=NOW + 7 * DAY), ["access-key-expiring"]),
        (AccessKey("ci", "ID", sealed_for="there"), ["access-key-unusable"]),
        (AccessKey("ci", "ID", sealed_for="there", expires_at=NOW - 1), []),
        (AccessKey("ci", "ID", sealed_for="there", expires_at=NOW + 1, revoked_at=1), []),
    ],
)
def test_doctor_reports_expiring_and_unusable_access_keys(key: AccessKey, codes: list[str]) -> None:
    found = [*rules.expiring_key_findings([key], NOW), *rules.foreign_key_findings([key], "here", NOW)]
    assert [it.code for it in found] == codes


def test_doctor_reports_private_buckets_in_a_cluster_without_keys() -> None:
    assert not list(rules.keyless_findings(config_of(Bucket("blog", True))))
    [finding] = rules.keyless_findings(config_of(Bucket("blog", True), Bucket("shop", False)))
    assert finding.text.endswith(": shop")


def test_the_advice_for_a_full_bucket_names_its_history() -> None:
    config = config_of(Bucket("shop", quota_bytes=100, history_s=60))
    [finding] = rules.quota_findings(config, {"shop": 95}, {"shop": 60})
    assert "history 60 B" in finding.text and "--purge" in finding.next
