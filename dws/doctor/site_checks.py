"""Checks of the rule files of sites, such as `_headers`, both before upload and in the cluster."""

import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Final

from dws.access.hidden_files import is_hidden, is_named
from dws.access.netlify_toml import NetlifyToml
from dws.access.site_rules import FILE_MAX_BYTES, Rules
from dws.access.visibility import is_public
from dws.deploy.project import read_rules
from dws.deploy.rule_files import check_text
from dws.doctor.rules.findings import Finding, notice
from dws.doctor.rules.sites import Sites, rule_file_findings
from dws.doctor.rules.withholding import hidden_file_findings
from dws.errors import DwsError, NotFound
from dws.protocol.messages import Record
from dws.protocol.names import FILES
from dws.protocol.urls import NETLIFY_TOML, is_netlify_toml
from dws.routing.readers import Readers
from dws.sdk.inputs.file_scan import PlannedFile
from dws.sdk.stored_guards import GuardReader
from dws.tenancy.config import ClusterConfig, is_in_site
from dws.tenancy.records import Domain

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


def local_sites(setting: Mapping[str, str]) -> Sites:
    """Return the sites of the `sites` setting, which maps host names to prefixes, and the site at `/`."""
    return Sites({"", *setting.values()})


def cluster_sites(client: "Client", setting: Mapping[str, str]) -> Sites:
    """Return the local sites together with the cluster's domains and buckets."""
    return sites_of(client.internal.config(), setting)


def sites_of(config: ClusterConfig, setting: Mapping[str, str]) -> Sites:
    domains = {it.host: it.prefix[:-1] for it in config.domains.values() if it.prefix}
    return Sites(local_sites({**setting, **domains}).roots, config.buckets)


def check_file(name: str, origin: str, start: bytes, sites: Sites) -> Iterator[Finding]:
    """Yield the problems in the `start` of a rule file. Raise BadRequest unless it is text."""
    data = start if len(start) <= FILE_MAX_BYTES else None
    if data and is_in_site(sites.buckets, name):
        check_text(name, data, origin)
    yield from rule_file_findings(name, origin, data, sites)


def line_of(finding: Finding) -> str:
    # The remedy for a syntax error is obvious, so it is left out.
    return f"{finding.where}: {finding.text}" + (
        "" if finding.code == "rules-unusable" else f"; {finding.next}"
    )


def deploy_warnings(plan: Iterable[PlannedFile], site: str) -> list[str]:
    """Return the problems in a deploy's rule files. Its review checks passwords and `netlify.toml`."""
    sites = local_sites({"": site})
    files = (it for it in plan if is_rules_file(it.name) and not is_netlify_toml(it.name))
    found = (each for it in files for each in check_file(it.name, it.origin, read_rules(it.path), sites))
    return [line_of(it) for it in found if it.code != "password-misplaced"]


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
    """Check the rule files and the hidden files that are stored in the cluster.

    Stop with a notice at the first unreadable page, because each further one could take a full timeout.
    """
    known = [f"{root}/{file}" for root in sorted(sites.roots) for file in _FILES]
    records = list(islice(client.list(kinds=FILES), NAMES_MAX))
    listed = [record.name for record in records]
    pages = client.stat(list(dict.fromkeys(filter(is_rules_file, known + listed))))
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
        found += rule_file_findings(name, name, data, sites)
    return found + _hidden_files(client, records)


def _hidden_files(client: "Client", records: Iterable[Record]) -> list[Finding]:
    config = client.internal.config()
    unnamed = (it.name for it in records if is_hidden(it.name) and not is_named(it))
    if not (names := list(islice((it for it in unnamed if is_public(config, it)), FILES_MAX))):
        return []
    files = client.internal.run(lambda it: GuardReader(it, config.buckets).files_above(names))
    return list(hidden_file_findings(Readers(config, files), names))
