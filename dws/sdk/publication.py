"""The review of a change that publishes existing files, such as a new domain, and its search for secrets."""

import re
import shlex
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from os.path import commonprefix
from posixpath import commonpath
from typing import Final, NamedTuple, Self

from dws.access.guard_files import is_password_file
from dws.access.hidden_files import is_named
from dws.access.password_lines import parsed_passwords
from dws.access.password_settings import setting_for
from dws.access.path_patterns import Pattern
from dws.access.public_access import PublicAccess
from dws.access.secret_files import HEAD_BYTES, Secret, hazards_by_kind, is_opaque, secret_in
from dws.access.visibility import is_public, opened_examples, public_prefixes, published_at, visibility
from dws.errors import ErrorReason, IntegrityError, NotFound, Refused, Unavailable
from dws.hazards import ALLOW_SECRET, Hazard, exposure
from dws.primitives.grouping import grouped
from dws.protocol import releases
from dws.protocol.limits import CHUNK_BYTES, GIB, LIST_MAX_ENTRIES
from dws.protocol.messages import List, Record
from dws.protocol.names import FILES, folders_above, site_of
from dws.protocol.releases import File, blob_name
from dws.routing import actions
from dws.routing.proxies import as_rule
from dws.routing.readers import Readers
from dws.routing.rules import MAINTENANCE_STATUS
from dws.routing.validation import takes_all
from dws.sdk.calls import ClientCalls, upload_batches
from dws.sdk.inputs.content_types import content_type
from dws.sdk.inputs.name_order import unusual_first
from dws.sdk.paging import Pager
from dws.sdk.stored_guards import GuardReader
from dws.tenancy.config import DEFAULTS, ClusterConfig, is_in_site, top_folder
from dws.tenancy.passwords import password_prefix
from dws.tenancy.records import ROOT, Bucket, Domain, Rule, bucket_prefix

FILES_MAX: Final = 100_000
#: The download for one search. The start of a large file costs a whole chunk.
_READ_MAX_BYTES: Final = 2 * GIB
#: A search that exceeds a limit cannot succeed, so it reads only this many files, of the rarest types.
_SAMPLE_FILES: Final = 100


class StoredFile(NamedTuple):
    """The page that has a file's content. A `version` of 0 stands for the current one.

    `is_named` is False for a stored file that visitors do not get if its name is hidden.
    """

    page: str
    digest: bytes
    size: int
    content_type: str = ""
    version: int = 0
    is_named: bool = True

    @classmethod
    def of(cls, record: Record, version: int = 0) -> Self:
        return cls(record.name, record.digest, record.size, record.content_type, version, is_named(record))

    @classmethod
    def in_release(cls, site: str, file: File) -> Self:
        return cls(blob_name(site, file.digest), file.digest, file.size)


async def secret_hazards_among(
    client: ClientCalls, folder: str, files: Iterable[tuple[str, StoredFile]], *, unlisted: str = ""
) -> list[Hazard]:
    """Return the secrets among some files in a folder, and a hazard if any of them could not be searched.

    Args:
        files: Each file with the name that it has in a hazard.
        unlisted: The reason why `files` is not complete, if it is not.
    """
    offload = client.internal.runner.offload
    names, contents, excess = await offload(_candidates, files)
    kinds: list[tuple[str, Secret | None]] = []

    def classify(batch: list[StoredFile], heads: dict[str, bytes]) -> None:
        for file in (it for it in batch if it.page in heads):
            kinds.extend((it, secret_in(it, heads[file.page][:HEAD_BYTES])) for it in names[file.digest])

    failure = unlisted or excess
    try:
        for batch in upload_batches(contents, lambda file: file.size):
            await offload(classify, batch, await _starts(client, batch))
    except (IntegrityError, Unavailable) as error:
        failure = str(error)
    hazards = hazards_by_kind(kinds, "remove these files first")
    if failure:
        text = f"not all files of this folder were searched for secrets ({failure})"
        hazards.append(Hazard(ErrorReason.SECRET, text, [folder], "", ALLOW_SECRET))
    return hazards


def _candidates(
    files: Iterable[tuple[str, StoredFile]],
) -> tuple[dict[bytes, list[str]], list[StoredFile], str]:
    """Return the names of each content that may be a secret, the files to read, and any exceeded limit."""
    found: dict[str, StoredFile] = {}
    names: dict[bytes, list[str]] = {}
    size_bytes, excess = 0, ""
    for name, file in files:
        if is_opaque(name, file.content_type or content_type(name)):
            continue
        size_bytes += 0 if file.digest in names else min(file.size, CHUNK_BYTES)
        found[name] = file
        names.setdefault(file.digest, []).append(name)
        if len(found) > FILES_MAX or size_bytes > _READ_MAX_BYTES:
            excess = f"the limit is {FILES_MAX:,} files or {_READ_MAX_BYTES // GIB} GiB, apart from media"
            found = {it: found[it] for it in unusual_first(found)[:_SAMPLE_FILES]}
            break
    return names, list({it.digest: it for it in found.values()}.values()), excess


async def _starts(client: ClientCalls, batch: list[StoredFile]) -> dict[str, bytes]:
    """Return at least the first bytes of each page that still exists."""
    if len(batch) > 1 and not any(it.version for it in batch):
        with suppress(NotFound):
            return await client.get_many([it.page for it in batch])
    starts = {}
    for file in batch:
        with suppress(NotFound):
            starts[file.page] = await client.get(file.page, version=file.version, end=HEAD_BYTES)
    return starts


#: How many parts of a release's file list are decoded in one go.
_PARTS_AT_ONCE: Final = 32
#: The index of a repository of packages, which takes the place of a home page.
_PACKAGE_INDEX: Final = re.compile(
    r"""
    \A(/[^/]+){1,3}/index\.yaml\Z                                          # Helm
    | /(
        InRelease | Release | (Packages|PACKAGES)(\.\w{2,3})?              # apt, opkg, CRAN
        | repodata/repomd\.xml | APKINDEX\.tar\.gz | [^/]+\.db\.tar\.\w+   # RPM, Alpine, Arch
        | packagesite\.\w+ | \w+-repodata | nix-cache-info                 # FreeBSD, Void, Nix
        | summary\.(sig|idx) | index-v\d\.(jar|json)                       # Flatpak, F-Droid
        | simple/([^/]+/)?index\.(html|json) | repodata\.json(\.\w+)?      # PyPI, conda
        | maven-metadata\.xml | @v/list | specs\.4\.8\.gz                  # Maven, Go, RubyGems
        | packages\.json | 02packages\.details\.txt\.gz                    # Composer, CPAN
        | appcast\.xml | latest(-mac|-linux)?\.yml                         # Sparkle, Electron
    )\Z
    """,
    re.VERBOSE,
)
#: Stands for a file in a folder that is created later.
_LATER_FILE: Final = "-/-"


class Served:
    """The files below a prefix that visitors get if they may read it.

    Attributes:
        hidden: The stored pages that a release covers.
        sites: The sites whose files are those of a release.
        reviewed: The files in which their deploy has found no secret.
        unlisted: The reason why there may be more files, or "".
    """

    def __init__(self) -> None:
        self.files: dict[str, StoredFile] = {}
        self.hidden: dict[str, StoredFile] = {}
        self.sites: list[str] = []
        self.reviewed: set[str] = set()
        self.unlisted = ""

    def is_stored(self, name: str) -> bool:
        """Return True for an ordinary page, and False for the file of a release."""
        return self.files[name].page == name

    async def opened(
        self, client: ClientCalls, before: ClusterConfig, after: ClusterConfig,
        ended_apps: Collection[str] = (),
    ) -> list[str]:  # fmt: skip
        """Return the files that an address serves only after a change, the unusual ones first."""
        apps = await client.internal.app_paths("")
        old = Readers(before, {}, apps, self.sites)
        new = Readers(after, {}, [it for it in apps if it not in ended_apps], self.sites)
        served, ended = (name for name, it in self.files.items() if _serves(new, name, it)), tuple(ended_apps)
        names = (it for it in served if it.startswith(ended) or not _serves(old, it, self.files[it]))
        return await client.internal.runner.offload(unusual_first, names)


def _serves(readers: Readers, name: str, file: StoredFile, *, over_s3: bool = False) -> bool:
    """Return True if an address gives a file to visitors, unless its folder has a password.

    The guards of a domain do not count, because no search for secrets is made when one of them ends.
    """
    if not is_public(readers.config, name):  # This is much faster than the matcher.
        return False
    ways = (it for it in readers.ways(name, is_named=file.is_named) if not (over_s3 and it.host))
    is_sent = any(type(it.action) is actions.File and not (it.withheld or it.is_private) for it in ways)
    return is_sent and not readers.passwords(name)


class Published(NamedTuple):
    """The files that anyone can read on a new domain, and those of them that were private until then."""

    served: Served
    files: list[str]
    private: list[str]


async def files_published_by(
    client: ClientCalls, config: ClusterConfig, domain: Domain, *, is_deploying: bool = False
) -> Published:
    """Return the files in a new domain's reach, whatever its rules and the rule files hide or withhold.

    Args:
        is_deploying: Leave out what a new release at the domain's prefix replaces. Sites below it remain.
    """
    existing = config.domains.get(domain.host)
    if not domain.prefix or (existing and existing.prefix == domain.prefix):
        return Published(Served(), [], [])
    after = config.changed(domains={domain.host: domain})
    served = await served_files(client, domain.prefix, is_deploying=is_deploying)

    def compare() -> Published:
        reached = (it for it in served.files if visibility(after, it, domain.host).is_open)
        files = [it for it in reached if not setting_for(after, it)]
        return Published(served, files, unusual_first(it for it in files if not is_public(config, it)))

    return await client.internal.runner.offload(compare)


async def domain_hazards(
    client: ClientCalls, config: ClusterConfig, domain: Domain, *, is_deploying: bool = False
) -> list[Hazard]:
    """Return what a domain would publish apart from a site. See `files_published_by`."""
    prefix = domain.prefix
    if not prefix or setting_for(config, prefix) or is_public(config, prefix + _LATER_FILE):
        return []
    found = await files_published_by(client, config, domain, is_deploying=is_deploying)
    opened = await found.served.opened(client, config, config.changed(domains={domain.host: domain}))
    hazards = await _content_hazards(client, prefix, found.served, opened)
    bucket = config.buckets.get(top_folder(prefix), DEFAULTS)
    if bucket.is_site is False:
        hazards += await _ignored_passwords(client, found.served, found.private)
    # Django and Flask keep the files that everyone may read in static/.
    private = [it for it in opened if not it.startswith(f"{prefix}static/")]
    narrower = "give the domain a folder that has only public files"
    if prefix == ROOT:
        text = "a domain for / would publish every folder that is not a bucket, including later ones"
        hazards.append(exposure(text, "keep the site in a folder such as /www", private))
    elif opened_examples(config, prefix):
        text = f"the domain would publish all of {prefix}, although the bucket's policy opens only a part"
        hazards.append(exposure(text, narrower, private))
    elif private and bucket.public is False and prefix == f"/{bucket.name}/":
        # Applications keep their data in buckets. A plain folder of downloads needs no home page.
        has_front_page = any(await client.stat(prefix + it for it in releases.FRONT_PAGES))
        is_site = is_deploying or has_front_page or prefix[:-1] in found.served.sites
        if not (is_site or any(map(_PACKAGE_INDEX.search, private))):
            text = f"the domain would publish the private bucket {bucket.name}, which has no home page"
            hazards.append(exposure(text, narrower, private))
    return hazards


async def bucket_hazards(
    client: ClientCalls, before: ClusterConfig, bucket: Bucket, *, opens: bool
) -> list[Hazard]:
    """Return the side effects of a bucket's new settings. `opens` means that it becomes public or no site."""
    old = before.buckets.get(bucket.name)
    # A domain for `/` serves only the folders that have no quota or history of their own.
    affects_root_domain = bucket.public is None and bucket.is_managed != (old or DEFAULTS).is_managed
    if not (opens or affects_root_domain):
        return []
    prefix = bucket_prefix(bucket.name)
    after = before.changed(buckets={**before.buckets, bucket.name: bucket})
    was_public, will_be_public = (is_public(it, prefix + _LATER_FILE) for it in (before, after))
    if bucket.public is None and (old or DEFAULTS).public is None and was_public != will_be_public:
        text = f"the domain for / would then {'stop' if was_public else 'start'} serving {prefix}"
        reason = ErrorReason.OUTAGE if was_public else ErrorReason.EXPOSURE
        return [Hazard(reason, text, (), "also make it public or private")]
    was_site = is_in_site(before.buckets, prefix)
    ends_site = was_site and not bucket.is_site and bool(public_prefixes(after, prefix[:-1]))
    opened_keys = [] if visibility(before, prefix).is_open else _opened_keys(old or DEFAULTS, bucket)
    if not (opens and (opened_keys or ends_site)):
        return []
    start = "" if ends_site else commonprefix(opened_keys).partition("*")[0]  # noqa: RUF071 (not paths)
    served = await served_files(client, prefix + start)
    # Over S3, a public bucket also serves the stored pages that a release hides on the site.
    old_s3, new_s3 = (partial(_serves, Readers(it), over_s3=True) for it in (before, after))
    over_s3 = (name for name, it in served.hidden.items() if new_s3(name, it) and not old_s3(name, it))
    opened, offload = await served.opened(client, before, after), client.internal.runner.offload
    hazards = await _content_hazards(client, prefix, served, opened, await offload(list, over_s3))
    if not bucket.is_site:
        rules = (
            it for it in served.files if is_password_file(it) and (ends_site or not is_public(before, it))
        )
        readable = [it for it in rules if is_public(after, it) and not setting_for(after, it)]
        hazards += await _ignored_passwords(client, served, readable)
    return hazards


def _opened_keys(old: Bucket, new: Bucket) -> list[str]:
    """Return the keys, with wildcards, that a bucket's new settings open and its old policy does not."""
    keys, known = ["*"] if new.public else PublicAccess.of_policy(new).resources, PublicAccess.of_policy(old)
    return [it for it in keys if not (it in known.patterns or it.startswith(known.readable))]


async def password_removal_hazards(client: ClientCalls, after: ClusterConfig, prefix: str) -> list[Hazard]:
    """Return the secrets that a folder's password has kept private. `after` lacks it."""
    if setting_for(after, prefix) or not public_prefixes(after, prefix[:-1]):
        return []
    served = await served_files(client, prefix)
    readers = Readers(after, released=served.sites)
    opened = (name for name, it in served.files.items() if _serves(readers, name, it))
    return await _content_hazards(client, prefix, served, await client.internal.runner.offload(list, opened))


async def uncovering_hazards(
    client: ClientCalls, before: ClusterConfig, after: ClusterConfig, host: str
) -> list[Hazard]:
    """Return a hazard if a domain would serve private files in the place of one of its rules or proxies."""
    old, domain = before.domains.get(host), after.domains.get(host)
    if not (old and domain and old.prefix and old.prefix == domain.prefix):
        return []
    kept = [it for it in _covering_rules(after, domain) if it.respond != MAINTENANCE_STATUS]
    ended = (it for it in _covering_rules(before, old) if it not in kept)
    folders = [Pattern(it.path).folder for it in ended if not any(takes_all(each, it) for each in kept)]
    if not folders:
        return []
    path = commonpath([f"{it}/" for it in folders]).rstrip("/")
    served = await served_files(client, prefix := password_prefix(domain, path))
    # The files of a release are meant for visitors.
    opened = filter(served.is_stored, await served.opened(client, before, after))
    readers = Readers(after)
    private = [it for it in opened if not visibility(before, it).is_open and readers.is_open(it)]
    text = f"without the rule or the proxy, {domain.host} would publish the private files at its path"
    hazards = [exposure(text, "move or remove them first", private)] if private else []
    files = ((it, served.files[it]) for it in private)
    secrets = await secret_hazards_among(client, prefix, files, unlisted=served.unlisted if private else "")
    return hazards + [it._replace(remedy="move or remove these files first", option="") for it in secrets]


def _covering_rules(config: ClusterConfig, domain: Domain) -> list[Rule]:
    """Return a rule for each action that hides a site's files. A proxy behind the site hides none."""
    proxies = (as_rule(it) for it in config.proxies.get(domain.host, ()) if it.path)
    return [*(it for it in domain.rules if it.has_action), *proxies]


async def released_prefix_hazards(
    client: ClientCalls, config: ClusterConfig, released: Collection[str], is_leaving: Callable[[str], bool]
) -> list[Hazard]:
    """Return a hazard if a domain would serve the private files that some app prefixes have hidden."""
    private = set[str]()
    for prefix in (it for it in released if published_at(config, it)):
        served = await served_files(client, prefix)
        stored = filter(served.is_stored, await served.opened(client, config, config, released))
        private.update(it for it in stored if not (is_leaving(it) or visibility(config, it).is_open))
    text = "without the app's reserved prefix, a domain would publish private files"
    return [exposure(text, "move or remove them first", unusual_first(private))] if private else []


async def _content_hazards(
    client: ClientCalls, prefix: str, served: Served, names: list[str], hidden: Sequence[str] = ()
) -> list[Hazard]:
    """Return the secrets among some of the `files` and of the `hidden` pages of a prefix."""
    files = [(it, served.files[it]) for it in names if it not in served.reviewed]
    files += ((it, served.hidden[it]) for it in hidden)
    relative = ((name.removeprefix(prefix), file) for name, file in files)
    return await secret_hazards_among(client, prefix, relative, unlisted=served.unlisted)


async def _ignored_passwords(client: ClientCalls, served: Served, names: list[str]) -> list[Hazard]:
    """Return a hazard if stored files among `names` have passwords. Their bucket must not be a site."""
    # The rules of a release apply in every bucket.
    found = await client.stat([it for it in names if is_password_file(it) and served.is_stored(it)])
    rules = await GuardReader(client, {}).contents({it.record.name: it.record.version for it in found if it})
    if not (files := sorted(name for name, it in parsed_passwords(rules).items() if it.folders)):
        return []
    text = (
        "the bucket would be readable but not a site, so the passwords in these files would protect nothing"
    )
    return [exposure(text, f"run `dws bucket set {shlex.quote(top_folder(files[0]))} --site`", files)]


async def served_files(client: ClientCalls, prefix: str, *, is_deploying: bool = False) -> Served:
    """Return the stored or deployed files that are served below a prefix."""
    served, sites = Served(), {folder[:-1] for folder in folders_above(prefix)}
    request = List(prefix, "", LIST_MAX_ENTRIES)
    pager = Pager(client.internal.call, request, FILES, lambda folder: sites.add(site_of(folder)))
    while pager.more and len(served.files) <= FILES_MAX:
        served.files.update((it.name, StoredFile.of(it)) for it in await pager.next_records())
    too_many = f"the limit is {FILES_MAX:,} files"
    served.unlisted = too_many if pager.more else ""
    # An outer site comes first, because the release of an inner site hides its files.
    for site in sorted(sites):
        if is_deploying and site == prefix[:-1]:
            served.files.clear()
        elif len(served.files) > FILES_MAX:
            served.unlisted = too_many
        else:
            try:
                await _apply_release(client, site, prefix, served)
            except (IntegrityError, NotFound, Refused, Unavailable) as error:
                served.unlisted = f"the release of {site}/ cannot be read: {error}"
    return served


async def _apply_release(client: ClientCalls, site: str, prefix: str, served: Served) -> None:
    """Replace a site's files below a prefix with those of its active release, if it has one."""
    if not any(await client.stat([releases.state_name(site)])):
        return
    state = releases.read_state(await client.get(releases.state_name(site)))
    if not (state.hides_pages and (release := state.current)):
        return
    served.sites.append(site)
    for name in [it for it in served.files if it.startswith(f"{site}/")]:
        served.reviewed.discard(name)
        if (file := served.files.pop(name)).page == name:
            served.hidden[name] = file
    manifest = releases.read_manifest(await client.get(releases.blob_name(site, release.manifest)))
    for parts in grouped(manifest.parts, _PARTS_AT_ONCE):
        for part in (await client.get_many([releases.blob_name(site, it) for it in parts])).values():
            for path, entry in releases.read_part(part).items():
                if (name := site + path).startswith(prefix):
                    served.files[name] = StoredFile.in_release(site, entry)
                    if not release.may_be_secret(path):
                        served.reviewed.add(name)
