"""The `dws doctor` rules for buckets, access keys, domains, reserved prefixes and certificates.

Their findings are notices. The cluster works as it was configured, and scripts that wait for a healthy
cluster, as during an update, must not wait for a customer's full bucket or DNS record. Only an expired
certificate and an unreadable setting are problems, because a site that used to work is then down.
"""

import shlex
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from math import ceil
from typing import Final
from urllib.parse import unquote

from dws.access.visibility import CLOSED_REMEDY, stored_visibility, visibility
from dws.doctor.rules.findings import Finding, notice, problem
from dws.logs.entries import Entry, RequestEntry
from dws.primitives.plurals import names_text
from dws.protocol.messages import ClusterStatus, Record, SpaceUse
from dws.protocol.names import IGNORED_ACLS, reserved_app_prefix
from dws.protocol.public_names import is_reserved_host
from dws.protocol.temporary_pages import IGNORED_ACL_KEEP_S, UPLOAD_KEY
from dws.tenancy.audit import time_text
from dws.tenancy.certificates import CertificateInfo, CertificateState
from dws.tenancy.config import ClusterConfig, quota_of
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.records import AccessKey, Bucket
from dws.tenancy.space import breakdown_text, quota_remedy

#: The quota that an older release's `dws restore` leaves on a bucket if it is interrupted.
LIFTED_QUOTA_BYTES: Final = (1 << 63) - 2
_QUOTA_PERCENT: Final = 90
_EXPIRY_DAYS: Final = 7
_CLOSED_DAYS: Final = 14
_DAY_S: Final = 86_400
_listed: Final = partial(names_text, limit=20)
#: What each state of a certificate means, and the remedy if nothing more specific is known.
_CERTIFICATE_TEXTS: Final = {
    CertificateState.NONE: ("has no certificate", "start a gateway with --acme; if one runs, read its log"),
    CertificateState.PENDING: ("its certificate is being ordered", "wait, and check with `dws cert ls`"),
    CertificateState.FAILED: ("has no certificate", ""),
    CertificateState.VALID: ("its certificate needs attention", ""),
    CertificateState.EXPIRING: ("its certificate is overdue for renewal", ""),
    CertificateState.EXPIRED: ("its certificate has expired", ""),
}


def was_closed_recently(root: Bucket, now: float) -> bool:
    return not root.public and now < root.closed_at + _CLOSED_DAYS * _DAY_S


def root_findings(root: Bucket, now: float, sites: Sequence[str] = ()) -> Iterator[Finding]:
    """Yield a finding if `/`, in a cluster with keys, lacks its defaults or got them in a recent upgrade.

    `sites` are the folders that the upgrade has closed, and that look like sites.
    """
    if root.public is None:
        text = "/ has no stored settings, so its folders keep no history, and gateways of 0.7.0 serve them"
        remedy = "finish any upgrade or recovery, or make room on the disks; a restart also tries again"
        yield notice("root-unset", "cluster", text, remedy)
    elif was_closed_recently(root, now):
        text = f"the folders that nobody made public became private at {time_text(root.closed_at)}"
        text += f"; these look like sites or apps, and have no domain: {_listed(sites)}" if sites else ""
        yield notice("folders-closed", "cluster", text, CLOSED_REMEDY)


def refused_visitor_findings(entries: Iterable[Entry], closed: Iterable[str]) -> Iterator[Finding]:
    """Yield a finding for the `closed` folders at which the logged refusals show visitors without a key."""
    visits = (it for it in entries if isinstance(it, RequestEntry) and it.status == 401 and not it.key)
    visited = {folder_of(it.site or unquote(it.path.partition("?")[0])) for it in visits}
    if names := [it for it in closed if folder_of(it) in visited]:
        text = f"visitors were refused in the last hour, at folders that the upgrade closed: {_listed(names)}"
        yield notice("visitors-refused", "cluster", text, CLOSED_REMEDY)


def ignored_acl_findings(config: ClusterConfig, notes: Iterable[Record], now: float) -> Iterator[Finding]:
    """Yield a finding for each bucket in which a recent upload with a public ACL is still private."""
    for note in notes:
        bucket, key = note.name.removeprefix(IGNORED_ACLS), note.extra.get(UPLOAD_KEY, "")
        is_removed = bucket in config.buckets and config.bucket(bucket) is None
        # A note loses its expiry if the balancer's database is rebuilt.
        is_recent = now - note.modified < IGNORED_ACL_KEEP_S
        if is_recent and not is_removed and not visibility(config, f"/{bucket}/{key}").is_open:
            text = f"uploads with an ACL such as public-read were stored privately, for example {key[:80]!r}"
            remedy = (
                "if these files are private, do nothing, or set the application's ACL to private; if they"
                " are meant for everyone, open only their prefix with a bucket policy"
            )
            yield notice("acl-ignored", bucket, text, remedy)


def withheld_findings(config: ClusterConfig) -> Iterator[Finding]:
    """Yield a problem for each prefix that is not served, because a required record cannot be read."""
    for prefix, page in config.withheld.items():
        text = f"nodes of this version serve nothing here, because they cannot read the setting {page}"
        remedy = (
            "upgrade dws on all hosts and on this computer; if that does not help, make the setting again"
        )
        yield problem("setting-unreadable", prefix, text, remedy)


def keyless_findings(config: ClusterConfig) -> Iterator[Finding]:
    """Yield a finding for the private buckets of a cluster that has no keys."""
    if names := [it for it in config.buckets if not stored_visibility(config.buckets, f"/{it}/").is_open]:
        text = (
            f"has no keys, so anyone who reaches the balancer can read its private buckets: {_listed(names)}"
        )
        yield notice("private-without-keys", "cluster", text, "enable authentication: see dws keys --help")


def quota_findings(
    config: ClusterConfig, sizes: Mapping[str, int], kept: Mapping[str, int],
    spaces: Mapping[str, SpaceUse] = {},
) -> Iterator[Finding]:  # fmt: skip
    """Yield a finding for each bucket that is nearly full, or whose quota a restore has lifted.

    Args:
        sizes: The bytes that count towards each bucket's quota.
        kept: How many of those bytes belong to kept versions.
        spaces: All parts of those bytes, where they are known.
    """
    for name, size_bytes in sizes.items():
        quota_bytes = quota_of(config.buckets, name)
        if quota_bytes and 100 * size_bytes >= _QUOTA_PERCENT * quota_bytes:
            percent = 100 * size_bytes // quota_bytes
            text = f"the bucket uses {percent} % of its quota: {size_bytes:,} of {quota_bytes:,} bytes"
            kept_bytes, keeps_versions = kept.get(name, 0), history_of(config.buckets, name).keeps_versions
            use = spaces.get(
                name, SpaceUse(size_bytes - kept_bytes, kept_bytes, None, 0, name, keeps_versions)
            )
            yield notice("bucket-full", name, f"{text}; it has {breakdown_text(use)}", quota_remedy(use))
    for name, bucket in config.buckets.items():
        if bucket.quota_bytes == LIFTED_QUOTA_BYTES:
            text = "the bucket's quota is not in force, because a restore has not finished"
            yield notice("quota-lifted", name, text, "wait for `dws restore`, or run it again")


def expiring_key_findings(keys: Iterable[AccessKey], now: float) -> Iterator[Finding]:
    """Yield a finding for each valid access key that expires within a week."""
    for key in keys:
        if not key.why_invalid(now) and 0 < key.expires_at <= now + _EXPIRY_DAYS * _DAY_S:
            days = ceil((key.expires_at - now) / _DAY_S)
            text = f"the access key expires within {'a day' if days == 1 else f'{days} days'}"
            remedy = "create another with `dws access-key create`, and give it to the key's users"
            yield notice("access-key-expiring", key.name, text, remedy)


def foreign_key_findings(keys: Iterable[AccessKey], public_key: str, now: float) -> Iterator[Finding]:
    """Yield a finding for each valid access key whose secret the cluster cannot decrypt.

    Args:
        public_key: The cluster's public key, or "" if the cluster has no keys.
    """
    for key in keys:
        if not key.why_invalid(now) and key.sealed_for != public_key:
            text = "the access key is unusable, because it was created under another key file"
            remedy = "give the nodes that key file, or revoke the access key and create it again"
            yield notice("access-key-unusable", key.name, text, remedy)


def reserved_domain_findings(status: ClusterStatus, config: ClusterConfig) -> Iterator[Finding]:
    """Yield a finding for each domain whose name a gateway has reserved."""
    reserved = [*{host for it in status.front_ends if not it.is_down for host in it.reserved_hosts}]
    for host in config.domains:
        if is_reserved_host(host, reserved):
            text = "the domain is not served, because a gateway uses its name for deploys, S3 or the console"
            remedy = f"change the gateway's --hostname, or run: dws domain rm {shlex.quote(host)}"
            yield notice("domain-reserved", host, text, remedy)


def empty_domain_finding(host: str, prefix: str) -> Finding:
    remedy = f"deploy a site there, or remove the domain: dws domain rm {shlex.quote(host)}"
    return notice("domain-empty", host, f"the domain serves {prefix}, which has no files", remedy)


def reservation_findings(
    status: ClusterStatus, reservations: Iterable[Record], roots: Container[str] = ()
) -> Iterator[Finding]:
    """Yield a finding for each reserved URL prefix whose app is not running.

    Args:
        roots: The prefixes of the domains, at which a reservation hides no pages.
    """
    known = {app.prefix for app in status.apps}
    for record in reservations:
        if (prefix := reserved_app_prefix(record.name)) not in known:
            effect, step = "visitors get 503, and its files stay hidden", "make the files public"
            if prefix in roots:
                effect, step = "its domain serves only the stored files", "release the prefix"
            text = f"is reserved for an app that is not running: {effect}"
            remedy = f"start the app, or {step}: dws rm {shlex.quote(record.name)}"
            yield notice("app-absent", prefix, text, remedy)


def certificate_findings(infos: Sequence[CertificateInfo]) -> Iterator[Finding]:
    """Yield a finding for each certificate that needs attention, unless the cluster stores none at all."""
    infos = [it for it in infos if it.state is not CertificateState.OFF]
    if all(it.state is CertificateState.NONE for it in infos):
        return
    for info in infos:
        if info.state is not CertificateState.VALID or info.cause:
            summary, remedy = _CERTIFICATE_TEXTS[info.state]
            text = f"{summary}: {info.reason}" if info.reason else summary
            if info.state is CertificateState.EXPIRING and info.certificate:
                text += f"; it expires at {time_text(info.certificate.not_after)}"
            report = problem if info.state is CertificateState.EXPIRED else notice
            yield report(f"host-certificate-{info.state}", info.host, text, info.remedy or remedy)
