"""The review of a setting that publishes existing files: a new domain, a public bucket or a removed proxy."""

import logging
import re
import shlex
import time
from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from typing import Final, NamedTuple

from dws.access.exposure import is_password_file
from dws.access.password_settings import setting_for
from dws.access.replaced_pages import is_public
from dws.access.secret_files import HEAD_BYTES, secret_hazards
from dws.access.visibility import opened_examples, visibility
from dws.errors import ErrorReason, IntegrityError, NotFound, Refused, Unavailable
from dws.hazards import Hazard, exposure
from dws.protocol import releases
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List
from dws.protocol.names import folders_above, site_of
from dws.protocol.namespace import FILES
from dws.protocol.urls import is_rules_file
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.file_scan import hidden_among
from dws.sdk.inputs.name_order import unusual_first
from dws.sdk.paging import Pager
from dws.sdk.stored_guards import GuardReader
from dws.tenancy.config import DEFAULTS, ClusterConfig, is_in_site, top_folder
from dws.tenancy.proxy_domains import password_prefix
from dws.tenancy.records import ROOT, Bucket, Domain, Proxy

_log = logging.getLogger("dws.client")

#: The count ends at whichever of these limits it reaches first.
_COUNT_MAX_S: Final = 5.0
_NAMES_MAX: Final = 20_000
#: How many parts of a release's file list are read. Each has about a hundred names.
_PARTS_MAX: Final = 128
#: How many files are searched for secrets.
_READS_MAX: Final = 1_000
_REPOSITORY: Final = re.compile(r".*?/\.(git|hg|svn)/")
#: The index of an apt or RPM repository, which takes the place of a home page.
_PACKAGE_INDEX: Final = re.compile(r"/(InRelease|Release|Packages(\.[gx]z)?|repodata/repomd\.xml)\Z")
#: Stands for a file in a folder that is created later.
_LATER_FILE: Final = "-/-"


class Published(NamedTuple):
    """The files that anyone can read after a change. Rule files are not considered.

    Attributes:
        files: The name of the stored page for each file. The two differ for the file of a release.
        private: The `files` that nobody could read without a key before.
        is_complete: False if the count reached a limit, so that there may be more.
    """

    prefix: str
    files: Mapping[str, str]
    private: list[str]
    is_complete: bool = True

    @property
    def text(self) -> str:
        """The count for a sentence, such as `214 private files in /invoices/`."""
        if not (self.files or self.is_complete):
            return f"an unknown number of files in {self.prefix}"
        count, kind = (len(self.private), "private") if self.private else (len(self.files), "existing")
        start = "" if self.is_complete else "at least "
        return f"{start}{count:,} {kind} file{'' if count == 1 else 's'} in {self.prefix}"


async def files_published_by(
    client: ClientCalls, config: ClusterConfig, domain: Domain, *, is_deploying: bool = False
) -> Published:
    """Return the files that a new domain would serve. This takes a few seconds at most.

    Args:
        is_deploying: Leave out what a new release at the domain's prefix replaces. Sites below it remain.
    """
    existing = config.domains.get(domain.host)
    if not (prefix := domain.prefix) or (existing and not existing.is_for_proxies):
        return Published(prefix, {}, [])
    after = copy(config)
    after.domains = {domain.host: domain}
    names, is_complete = await served_names(client, prefix, is_deploying=is_deploying)
    files = {it: page for it, page in names.items() if _is_open(after, it, domain.host)}
    return Published(
        prefix, files, unusual_first(it for it in files if not is_public(config, it)), is_complete
    )


async def domain_hazards(client: ClientCalls, domain: Domain, *, is_deploying: bool = False) -> list[Hazard]:
    """Return what a domain would publish apart from a site. See `files_published_by`."""
    config, prefix = await client.internal.config(), domain.prefix
    if not prefix or setting_for(config, prefix) or is_public(config, prefix + _LATER_FILE):
        return []
    found = await files_published_by(client, config, domain, is_deploying=is_deploying)
    hazards = await _secret_hazards(client, prefix, found.files, found.private)
    bucket = config.buckets.get(top_folder(prefix), DEFAULTS)
    if bucket.is_site is False:
        hazards += await _ignored_passwords(client, found.files, found.private)
    # Django and Flask keep the files that everyone may read in static/.
    private = [it for it in found.private if not (is_rules_file(it) or it.startswith(f"{prefix}static/"))]
    narrower = "give the domain a folder that has only public files"
    if prefix == ROOT:
        text = "a domain for / would publish every folder that is not a bucket, including later ones"
        hazards.append(exposure(text, "keep the site in a folder such as /www", private))
    elif opened_examples(config, prefix):
        text = f"the domain would publish all of {prefix}, although the bucket's policy opens only a part"
        hazards.append(exposure(text, narrower, private))
    elif private and bucket.public is False and prefix == f"/{bucket.name}/":
        # Applications keep their data in buckets. A plain folder of downloads needs no home page.
        if not (is_deploying or any(map(_PACKAGE_INDEX.search, private)) or await _has_site(client, prefix)):
            text = f"the domain would publish the private bucket {bucket.name}, which has no home page"
            hazards.append(exposure(text, narrower, private))
    return hazards


async def bucket_hazards(
    client: ClientCalls, old: Bucket | None, bucket: Bucket, *, opens: bool
) -> list[Hazard]:
    """Return the side effects of a bucket's new settings. `opens` means that it becomes public or no site."""
    # A domain for `/` serves only the folders that have no quota or history of their own.
    affects_root_domain = bucket.public is None and bucket.is_managed != (old or DEFAULTS).is_managed
    if not (opens or affects_root_domain):
        return []
    before, prefix = await client.internal.config(), ROOT if bucket.name == ROOT else f"/{bucket.name}/"
    after = copy(before)
    after.buckets = {**before.buckets, bucket.name: bucket}
    was_public, will_be_public = (is_public(it, prefix + _LATER_FILE) for it in (before, after))
    if bucket.public is None and was_public != will_be_public:
        text = f"the domain for / would then {'stop' if was_public else 'start'} serving {prefix}"
        return [
            Hazard(
                ErrorReason.OUTAGE if was_public else ErrorReason.EXPOSURE,
                text,
                (),
                "also make it public or private",
            )
        ]
    if not opens:
        return []
    hidden: dict[str, str] = {}
    names, _ = await served_names(client, prefix, hidden=hidden)
    opened = [it for it in names if _is_open(after, it) and not is_public(before, it)]
    # Over S3, a public bucket also serves the stored pages that a release hides on the site.
    over_s3 = [it for it in hidden if _is_open(after, it) and not visibility(before, it).is_open]
    hazards = await _secret_hazards(client, prefix, names, opened)
    hazards += await _secret_hazards(client, prefix, hidden, over_s3)
    if not bucket.is_site:
        read = [it for it in names if is_public(after, it) and not setting_for(after, it)]
        was_site = is_in_site(before.buckets, prefix)
        hazards += await _ignored_passwords(client, names, read if was_site else opened)
    return hazards


async def proxy_removal_hazards(client: ClientCalls, proxy: Proxy) -> list[Hazard]:
    """Return a hazard if the site would serve private files in the place of a proxy."""
    config = await client.internal.config()
    domain, others = config.domains.get(proxy.host), config.proxies.get(proxy.host, ())
    if not (domain and domain.prefix) or any(proxy.path.startswith(f"{it.path}/") for it in others):
        return []
    inner = tuple(password_prefix(domain, it.path) for it in others if it.path != proxy.path)
    names, _ = await served_names(client, password_prefix(domain, proxy.path))
    # The files of a release are meant for visitors.
    stored = (it for it, page in names.items() if it == page and not it.startswith(inner))
    private = [it for it in stored if _is_open(config, it, domain.host) and not _is_open(config, it)]
    text = f"without the proxy, {domain.host} would publish the private files at its path"
    return [exposure(text, "move or remove them first", unusual_first(private))] if private else []


async def misplaced_password_hazards(client: ClientCalls, config: ClusterConfig, prefix: str) -> list[Hazard]:
    """Return a hazard if a folder has no files, and its name is a site's address or differs only in case."""
    host, path = prefix[1:].split("/", 1)
    if not host or (await client.listing(prefix, limit=1)).records:
        return []
    if (domain := config.domains.get(host.lower())) and domain.prefix and top_folder(domain.prefix) != host:
        meant, other = {domain.prefix + path}, "; for a proxy that replaces the site, remove the domain first"
    else:
        tops, other = {f"/{host}/", f"/{host.lower()}/"}, ""
        names = [f"{name}/" for top in tops for name in (await served_names(client, top))[0]]
        meant = {it[: len(prefix)] for it in names if it.lower().startswith(prefix.lower())}
    if not meant or prefix in meant:
        return []
    text = f"a password for {prefix} would protect nothing"
    return [Hazard(ErrorReason.NO_EFFECT, text, (), f"set it for {min(meant)}{other}")]


def _is_open(config: ClusterConfig, name: str, host: str = "") -> bool:
    return visibility(config, name, host).is_open and not setting_for(config, name)


async def _has_site(client: ClientCalls, prefix: str) -> bool:
    return any(await client.stat([f"{prefix}index.html", f"{prefix}index.htm"])) or bool(
        await _active_parts(client, prefix[:-1])
    )


async def _secret_hazards(
    client: ClientCalls, prefix: str, pages: Mapping[str, str], names: list[str]
) -> list[Hazard]:
    """Return the secrets among files, by their paths below `prefix`. Unusual files are read first."""
    heads, deadline = [], time.monotonic() + _COUNT_MAX_S
    for name in unusual_first(names)[:_READS_MAX]:
        # Skip a file that is damaged or was just removed, because visitors cannot download it.
        with suppress(IntegrityError, NotFound, Unavailable):
            heads.append((name.removeprefix(prefix), await client.get(pages[name], end=HEAD_BYTES)))
        if time.monotonic() >= deadline:
            break
    hazards = [it._replace(remedy="remove these files first") for it in secret_hazards(heads)]
    # A release has hidden files only if its deploy asked for them.
    if hidden := hidden_among((it for it in names if pages[it] == it or _REPOSITORY.match(it)), prefix):
        hazards.append(exposure("this would publish hidden files", "remove them first", hidden))
    return hazards


async def _ignored_passwords(client: ClientCalls, pages: Mapping[str, str], names: list[str]) -> list[Hazard]:
    """Return a hazard if stored files among `names` have passwords. Their bucket must not be a site."""
    # The rules of a release apply in every bucket.
    found = await client.stat([it for it in names if is_password_file(it) and pages[it] == it])
    guards = await GuardReader(client, {}).read({it.record.name: it.record.version for it in found if it})
    if not (files := sorted(guards.password_rules)):
        return []
    text = (
        "the bucket would be readable but not a site, so the passwords in these files would protect nothing"
    )
    return [exposure(text, f"run `dws bucket set {shlex.quote(top_folder(files[0]))} --site`", files)]


async def served_names(
    client: ClientCalls, prefix: str, *, is_deploying: bool = False, hidden: dict[str, str] | None = None
) -> tuple[dict[str, str], bool]:
    """Return the stored or deployed files that are served below a prefix, and False if there may be more.

    Each name is mapped to its stored page. The pages that a release covers are added to `hidden`.
    """
    names: dict[str, str] = {}
    deadline = time.monotonic() + _COUNT_MAX_S
    sites = {folder[:-1] for folder in folders_above(prefix)}
    request = List(prefix, "", LIST_MAX_ENTRIES)
    pager = Pager(client.internal.call, request, FILES, lambda folder: sites.add(site_of(folder)))
    while pager.more and len(names) < _NAMES_MAX and time.monotonic() < deadline:
        names.update((it.name, it.name) for it in await pager.next_records())
    is_complete = not pager.more
    # An outer site comes first, because the release of an inner site hides its files.
    for site in sorted(sites):
        if time.monotonic() >= deadline or len(names) >= 2 * _NAMES_MAX:
            is_complete = False
            break
        if is_deploying and site == prefix[:-1]:
            names.clear()
        else:
            is_complete &= await _apply_release(client, site, names, {} if hidden is None else hidden)
    return {name: page for name, page in names.items() if name.startswith(prefix)}, is_complete


async def _apply_release(
    client: ClientCalls, site: str, names: dict[str, str], hidden: dict[str, str]
) -> bool:
    """Replace a site's names with those of its active release. Return False if some are unknown."""
    try:
        if parts := await _active_parts(client, site):
            wanted = {releases.blob_name(site, it) for it in parts[:_PARTS_MAX]}
            blobs = await client.get_many(list(wanted))
            hidden.update((it, names.pop(it)) for it in list(names) if it.startswith(f"{site}/"))
            files = (it for blob in blobs.values() for it in releases.read_part(blob).items())
            names.update((site + path, releases.blob_name(site, file.digest)) for path, file in files)
    except (IntegrityError, NotFound, Refused, Unavailable) as error:
        # A damaged site must still be able to get a domain.
        _log.warning("cannot count the files of %a: %s", f"{site}/", error)
        return False
    return len(parts) <= _PARTS_MAX


async def _active_parts(client: ClientCalls, site: str) -> tuple[bytes, ...]:
    """Return the digests of the file list of a site's active release, or () if it has none."""
    if not any(await client.stat([releases.state_name(site)])):
        return ()
    release = releases.read_state(await client.get(releases.state_name(site))).current
    if not (release and release.manifest):
        return ()
    return releases.read_manifest(await client.get(releases.blob_name(site, release.manifest))).parts
