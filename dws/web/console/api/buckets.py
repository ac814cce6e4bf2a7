"""The API for buckets and their settings."""

from functools import lru_cache
from math import inf
from typing import Annotated, Any, Literal

from msgspec import Meta

from dws.access.password_settings import setting_for
from dws.access.principal import Action
from dws.access.visibility import is_listable, patterns_in, published_at, visibility
from dws.protocol.names import folders_above
from dws.sdk.config_calls import BucketInfo, bucket_infos_in
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.passwords import is_folder_prefix
from dws.tenancy.records import ENABLED, ROOT, bucket_page
from dws.tenancy.records.views import selected
from dws.tenancy.redirects import redirecting_to, redirects_by_folder, redirects_of
from dws.tenancy.validation import checked_bucket
from dws.web.console.api.call import Call, Document
from dws.web.console.api.removals import may_delete
from dws.web.console.requests.parameters import Named
from dws.web.console.requests.seen import Fact, history_fact, settings_fact, shown


class _Settings(Named):
    """A setting that is None keeps its current value, or gets its default in a new bucket."""

    public: bool | None = None
    quota_bytes: int | None = None
    history_s: Annotated[int, Meta(ge=0)] | Literal["forever"] | None = None
    allow_public: bool = False
    allow_secret: tuple[str, ...] = ()

    @property
    def arguments(self) -> dict[str, Any]:
        return self.given | ({"history_s": inf} if self.history_s == "forever" else {})


async def list_buckets(call: Call) -> Document:
    """Return the buckets that the caller may read, and the folders that it may read in other buckets."""
    folders = call.caller.folders(Action.READ)
    if folders == [ROOT]:
        infos = [info for info in await call.client.buckets() if info.name != ROOT]
        found = [await _bucket_document(call, info) for info in infos]
        return {"buckets": [*found, folder_document(call, ROOT)]}
    return {"buckets": [await _granted_document(call, folder) for folder in folders]}


async def create_bucket(call: Call, body: _Settings) -> Document:
    call.caller.check(Action.ADMINISTER)
    return {"name": (await call.client.create_bucket(**body.arguments, by=call.caller.author)).name}


async def set_bucket(call: Call, body: _Settings) -> Document:
    call.caller.check(Action.ADMINISTER)
    name = checked_bucket(body.name)
    client = call.guarding(history_fact(call.caller.config, f"/{name}/"), _bucket_fact(call, name))
    return {"name": (await client.set_bucket(**body.arguments, by=call.caller.author)).name}


def _bucket_fact(call: Call, name: str) -> Fact:
    return settings_fact(call.caller.config, f"the settings of {name}", [bucket_page(name)])


def folder_document(call: Call, folder: str, *facts: Fact) -> Document:
    """Describe the settings that apply to the files in a folder, or to one file. `facts` join its own."""
    config = call.services.watch.config
    bucket = folder_of(folder)
    policy, settings = history_of(config.buckets, bucket), config.buckets.get(bucket, DEFAULTS)
    inner = (name for it in settings.listable_prefixes if (name := f"/{bucket}/{it}").startswith(folder))
    hosts, by_folder = published_at(config, folder), redirects_by_folder(config)
    nearby = (it for top in dict.fromkeys([top_folder(folder), ""]) for it in by_folder.get(top, ()))
    redirects = redirects_of(config) if folder == ROOT and hosts else nearby
    return {
        "path": folder,
        "may_write": call.caller.may(Action.WRITE, folder),
        "may_delete_files": call.caller.may(Action.DELETE, folder),
        "public": visibility(config, folder).is_open,
        "published_at": hosts,
        "redirects": [it.host for it in redirecting_to(redirects, folder, hosts)],
        "public_prefixes": [it for it in settings.public_prefixes if f"/{bucket}/{it}".startswith(folder)],
        "public_patterns": patterns_in(config, folder) if folder.endswith("/") else [],
        "listable": any(is_listable(config, name) for name in (folder, *inner)),
        "password_for": password_for(call, folder),
        "has_inner_passwords": folder in _folders_above_passwords(config),
        "history_s": "forever" if policy.keep_s == inf else int(policy.keep_s),
        "is_versioned": policy.versioning == ENABLED,
        # Each bucket below the root has a history of its own.
        **shown(*facts, *([] if folder == ROOT else [history_fact(config, folder)])),
    }


@lru_cache(1)
def _folders_above_passwords(config: ClusterConfig) -> set[str]:
    prefixes = (it for it, previews in config.passwords if not previews and is_folder_prefix(it))
    return {folder for prefix in prefixes for folder in folders_above(prefix[:-1])}


def password_for(call: Call, name: str) -> str | None:
    """Return the folder whose password setting covers a file or folder."""
    setting = setting_for(call.caller.config, name)
    return setting.prefix if setting else None


async def _granted_document(call: Call, folder: str) -> Document:
    """Describe a folder that a grant names. Only a grant for a whole bucket reveals the bucket's size."""
    name, config = top_folder(folder), call.caller.config
    if folder != f"/{name}/" or not (config.bucket(name) or await call.client.internal.is_folder(name)):
        return folder_document(call, folder)
    [info] = await bucket_infos_in(call.client, [name], config)
    return await _bucket_document(call, info)


async def _bucket_document(call: Call, info: BucketInfo) -> Document:
    settings = info.settings
    is_in_use = bool(info.pages or not settings or not settings.removed_at)
    return folder_document(call, f"/{info.name}/", _bucket_fact(call, info.name)) | {
        **selected(
            info.document, "name", "size_bytes", "kept_bytes", "quota_bytes", "domains", "redirects", "space"
        ),
        **call.caller.declaration(settings),
        "files": info.pages,
        "is_removed": bool(settings and settings.removed_at),
        "may_delete": is_in_use and await may_delete(call, f"/{info.name}/", is_bucket=True),
    }
