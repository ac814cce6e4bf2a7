"""The rules of `dws doctor` for sites and their rule files, such as `_headers`.

A site's root is the prefix of a domain, or one in a gateway's `sites` setting. This module sees only the
local setting, so it says that a file elsewhere has no effect "unless a gateway has a site there".
"""

import shlex
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from dws.access.basic_auth import DEPTH_MAX
from dws.access.netlify_toml import NetlifyToml, password_headers
from dws.access.site_rules import FILE_MAX_BYTES, Rules
from dws.access.visibility import visibility
from dws.deploy.rule_files import is_withheld
from dws.doctor.rules.findings import Finding, notice, problem
from dws.protocol.urls import NETLIFY_TOML
from dws.tenancy.config import ClusterConfig, is_in_site, top_folder
from dws.tenancy.records import Bucket


class Sites(NamedTuple):
    """Where `_headers` and `_redirects` files take effect.

    Attributes:
        roots: The prefixes of the sites, without a trailing slash.
        buckets: The settings of the buckets, some of which may ignore such files.
    """

    roots: Collection[str]
    buckets: Mapping[str, Bucket] = {}


def may_be_meant_as_site(config: ClusterConfig, name: str) -> bool:
    """Return True for a public page in a bucket of which nobody has said whether it is a site."""
    bucket = config.bucket(top_folder(name))
    return bucket is not None and bucket.is_site is None and visibility(config, name).is_open


def site_incomplete(site: str, reason: str) -> Finding:
    """Return the finding for a site whose releases lack files."""
    remedy = (
        "restore the site from a backup, or deploy it again, with --allow-public if its rules cannot be read;"
        " `dws deploy --keep 1 --grace 0` also drops older releases that are incomplete"
    )
    return problem("site-incomplete", f"{site}/", f"the site is incomplete: {reason}", remedy)


def scripts_blocked(bucket: str) -> Finding:
    """Return the finding for a bucket whose web pages are sandboxed."""
    text = "the bucket is not a site, so its HTML files run no scripts unless their upload declared a type"
    advice = f"for your own pages, run `dws bucket set {shlex.quote(bucket)} --site`; otherwise use --no-site"
    return notice("scripts-blocked", bucket, text, advice)


def check_unapplied(
    where: str, data: bytes | None, reason: str = "only a deploy applies it", *, is_guard: bool = True
) -> Iterator[Finding]:
    """Yield a finding if a `netlify.toml` that no deploy has translated has rules.

    `data` is None if it is too large. `is_guard` is False if gateways do not even apply its passwords.
    """
    advice = "publish the site with `dws deploy`, or move the rules to _headers and _redirects"
    config = None if data is None else NetlifyToml(data)
    has_password = is_guard and (data is None or password_headers(data))
    if has_password and (config is None or config.refusals):
        cause = config.refusals[0] if config else f"the file exceeds the limit of {FILE_MAX_BYTES:,} bytes"
        text = f"it cannot be applied, so the files in its folder are blocked: {cause}"
        yield problem("password-misplaced", where, text, "fix the file and upload it again")
    elif has_password and config and not config.denies_access:
        text = f"{reason}, except that its passwords protect the files that are stored with it"
        yield notice("rules-misplaced", where, text, advice)
    elif config is None or config.may_protect:
        text = f"{reason}, so any files that it should protect are open"
        yield problem("password-misplaced", where, text, advice)
    elif config.redirects or config.headers:
        yield notice("rules-misplaced", where, f"{reason}, so its rules have no effect", advice)


def rule_file_findings(name: str, where: str, data: bytes | None, sites: Sites) -> Iterator[Finding]:
    """Yield the problems of one rule file. `data` is None if it is too large."""
    folder, _, file = name.rpartition("/")
    proper = file.lower().removesuffix(".txt")
    if proper == NETLIFY_TOML:
        if is_in_site(sites.buckets, name):
            yield from check_unapplied(
                where, data, is_guard=file == proper and folder.count("/") <= DEPTH_MAX
            )
        return
    has_password = proper == "_headers" and Rules.parse(headers=data or b"").passwords.folders
    if not is_in_site(sites.buckets, name):
        if file == proper:
            yield _ignored(name, where, bool(has_password))
        return
    if has_password and file != proper:
        text = "the file is misnamed, so its Basic-Auth protects nothing and visitors can read the password"
        yield problem("password-misplaced", where, text, f"rename it {proper}, and remove {name}")
    elif has_password and folder.count("/") > DEPTH_MAX:
        text = f"the file is more than {DEPTH_MAX} folders deep, so its Basic-Auth protects nothing"
        yield problem("password-misplaced", where, text, "move its rules to a parent folder")
    elif file != proper:
        yield notice("rules-misplaced", where, "misnamed, so it is ignored", f"rename it {proper}")
    elif folder not in sites.roots:
        effect = "only its Basic-Auth has an effect" if has_password else "it has no effect"
        text = f"{effect} in {folder}, unless a gateway has a site there"
        advice = f"move its rules to the {file} at the site's root, or add {folder} to [sites] in dws.toml"
        yield notice("rules-misplaced", where, text, advice)
    for error in _parse_errors(file, data) if file == proper else ():
        yield notice("rules-unusable", where, error, "fix the file and upload it again")


def _ignored(name: str, where: str, has_password: bool) -> Finding:
    """Return the finding for a rule file in a bucket that is not a site. Any user may have uploaded it."""
    bucket = top_folder(name)
    effect = "its Basic-Auth protects nothing" if has_password else "it is ignored"
    advice = f"if it is one, give it a domain, or run: dws bucket set {shlex.quote(bucket)} --site"
    return notice("rules-ignored", where, f"the bucket {bucket} is not a site, so {effect}", advice)


def _parse_errors(file: str, data: bytes | None) -> list[str]:
    """Return the errors in a `_headers` or `_redirects` file, without the file name as a prefix."""
    if data is None:
        effect = "all files under its folder are blocked" if file == "_headers" else "it is ignored"
        return [f"the file exceeds the limit of {FILE_MAX_BYTES:,} bytes, so {effect}"]
    if is_withheld(data):
        return ["this placeholder from a read key's download blocks all files wherever it is published"]
    rules = Rules.parse(headers=data) if file == "_headers" else Rules.parse(redirects=data)
    return [error.removeprefix(file).lstrip(",: ") for error in rules.errors]
