"""Checks of the rule files of sites, such as `_headers`, both before upload and in the cluster.

A site's root is the prefix of a domain, or one in a gateway's `sites` setting. This module sees only the
local setting, so it says that a file elsewhere has no effect "unless a gateway has a site there".
"""

import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from dws.access.basic_auth import DEPTH_MAX
from dws.access.netlify_toml import NetlifyToml, password_headers
from dws.access.site_rules import FILE_MAX_BYTES, Rules
from dws.access.visibility import visibility
from dws.deploy.project import read_rules
from dws.deploy.rule_files import is_withheld
from dws.doctor.rules.findings import Finding, notice, problem
from dws.errors import DwsError, NotFound
from dws.protocol.names import CONFIG_PREFIX
from dws.protocol.namespace import FILES
from dws.protocol.urls import NETLIFY_TOML, is_netlify_toml
from dws.sdk.inputs.file_scan import PlannedFile
from dws.tenancy.config import ClusterConfig, is_in_site, top_folder
from dws.tenancy.records import Bucket, Domain

if TYPE_CHECKING:
    from dws.sdk.client import Client

#: Maximum number of page names to search for rule files outside the known site roots.
NAMES_MAX: Final = 20_000
#: Maximum number of rule files to read from the cluster. Files at known site roots come first.
FILES_MAX: Final = 100

_FILES: Final = ("_headers", "_redirects", NETLIFY_TOML)
#: Also matches the wrong case and the `.txt` suffix that editors and file managers tend to add.
_NAME: Final = re.compile(r"/(_headers|_redirects|netlify\.toml)(\.txt)?\Z", re.ASCII | re.IGNORECASE)


def is_rules_file(name: str) -> bool:
    """Return True if `name` looks like a rule file, even in the wrong case or with `.txt`."""
    return _NAME.search(name) is not None


class Sites(NamedTuple):
    """Where `_headers` and `_redirects` files take effect.

    Attributes:
        roots: The prefixes of the sites, without a trailing slash.
        buckets: The settings of the buckets, some of which may ignore such files.
    """

    roots: Collection[str]
    buckets: Mapping[str, Bucket] = {}


def local_sites(setting: Mapping[str, str]) -> Sites:
    """Return the sites of the `sites` setting, which maps host names to prefixes, and the site at `/`."""
    return Sites({"", *setting.values()})


def cluster_sites(client: "Client", setting: Mapping[str, str]) -> Sites:
    """Return the local sites together with the cluster's domains and buckets."""
    config = ClusterConfig(client.list(CONFIG_PREFIX))
    domains = {it.host: it.prefix[:-1] for it in config.domains.values() if it.prefix}
    return Sites(local_sites({**setting, **domains}).roots, config.buckets)


def check_files(plan: Iterable[PlannedFile], sites: Sites, *, is_deploy: bool = False) -> Iterator[Finding]:
    """Yield the problems in the rule files of an upload plan. A deploy checks `netlify.toml` by itself."""
    for file in plan:
        if is_rules_file(file.name) and not (is_deploy and is_netlify_toml(file.name)):
            data = file.path.read_bytes() if file.size <= FILE_MAX_BYTES else None
            yield from _check(file.name, file.origin, data, sites, is_deploy)


def may_be_meant_as_site(config: ClusterConfig, name: str) -> bool:
    """Return True for a public page in a bucket of which nobody has said whether it is a site."""
    bucket = config.bucket(top_folder(name))
    return bucket is not None and bucket.is_site is None and visibility(config, name).is_open


def scripts_blocked(bucket: str) -> Finding:
    """Return the finding for a bucket whose web pages are sandboxed."""
    text = "the bucket is not a site, so its HTML files run no scripts unless their upload declared a type"
    advice = f"for your own pages, run `dws bucket set {shlex.quote(bucket)} --site`; otherwise use --no-site"
    return notice("scripts-blocked", bucket, text, advice)


def unserved_hosts(plan: Iterable[PlannedFile], site: str, domains: Iterable[Domain]) -> list[str]:
    """Return the host names that a site's redirect rules are limited to, but that do not serve it."""
    hosts, own = set[str](), {it.host for it in domains}
    for name, path, _ in plan:
        if name == f"{site}/_redirects":
            hosts |= Rules.parse(read_rules(path)).hosts
        elif name == f"{site}/{NETLIFY_TOML}":
            hosts |= Rules.parse("\n".join(NetlifyToml(read_rules(path)).redirects).encode()).hosts
    return sorted(host for host in hosts if not {host, f"*.{host.partition('.')[2]}"} & own)


def check_cluster(client: "Client", sites: Sites) -> list[Finding]:
    """Check the rule files that are stored in the cluster."""
    known = [f"{root}/{file}" for root in sorted(sites.roots) for file in _FILES]
    listed = [record.name for record in islice(client.list(kinds=FILES), NAMES_MAX)]
    return check_pages(client, known + listed, sites)


def check_pages(client: "Client", names: Iterable[str], sites: Sites) -> list[Finding]:
    """Check the rule files among `names`.

    Stop with a notice at the first unreadable page, because each further one could take a full timeout.
    """
    pages = client.stat(list(dict.fromkeys(filter(is_rules_file, names))))
    found: list[Finding] = []
    for record in islice((page.record for page in pages if page), FILES_MAX):
        name = record.name
        try:
            data = client.get_many([name])[name] if record.size <= FILE_MAX_BYTES else None
        except NotFound:
            continue  # removed just now
        except DwsError as error:
            text = f"cannot be read, so some _headers and _redirects files were not checked: {error}"
            return [*found, notice("rules-unread", name, text, "run `dws doctor` again later")]
        found += _check(name, name, data, sites)
    return found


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
        text = f"it cannot be applied, so the pages in its folder are blocked: {cause}"
        yield problem("password-misplaced", where, text, "fix the file and upload it again")
    elif has_password and config and not config.denies_access:
        text = f"{reason}, except that its passwords protect the files that are stored with it"
        yield notice("rules-misplaced", where, text, advice)
    elif config is None or config.may_protect:
        text = f"{reason}, so any files that it should protect are open"
        yield problem("password-misplaced", where, text, advice)
    elif config.redirects or config.headers:
        yield notice("rules-misplaced", where, f"{reason}, so its rules have no effect", advice)


def _check(
    name: str, where: str, data: bytes | None, sites: Sites, is_deploy: bool = False
) -> Iterator[Finding]:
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
        removal = "deploy again with another password" if is_deploy else f"remove {name}"
        yield problem("password-misplaced", where, text, f"rename it {proper}, and {removal}")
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
        effect = "all pages under its folder are blocked" if file == "_headers" else "it is ignored"
        return [f"the file exceeds the limit of {FILE_MAX_BYTES:,} bytes, so {effect}"]
    if is_withheld(data):
        return ["this placeholder from a read key's download blocks all pages wherever it is published"]
    rules = Rules.parse(headers=data) if file == "_headers" else Rules.parse(redirects=data)
    return [error.removeprefix(file).lstrip(",: ") for error in rules.errors]
