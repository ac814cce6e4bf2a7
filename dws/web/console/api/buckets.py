"""The API for buckets and their settings, and for the removal of a bucket or a site after a preview."""

from functools import lru_cache
from math import inf
from typing import Annotated, Any, Literal

from msgspec import Meta

from dws.access.password_settings import setting_for
from dws.access.policy import Action, is_owner
from dws.access.visibility import is_listable, patterns_in, published_at, visibility
from dws.bulk.removal.plan import RemovalPlan, Target, basic_actions, hosts_in
from dws.bulk.removal.stages import apps_in, carry_out, may_have_sites, survey
from dws.protocol.names import OBJECTS, Kind, folders_above
from dws.routing.password_scopes import with_addresses
from dws.routing.survey import Survey
from dws.sdk.config_calls import BucketInfo, bucket_infos
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.passwords import PasswordInfo, is_folder_prefix
from dws.tenancy.records import ENABLED, ROOT, Bucket, bucket_page
from dws.tenancy.records.views import selected
from dws.tenancy.redirects import redirecting_to, redirects_by_folder, redirects_of
from dws.tenancy.validation import checked_bucket, unicode_host
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.messages import Named, SiteName
from dws.web.console.requests.seen import Fact, history_fact, read_contents, settings_fact, shown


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
    protected = password_for(call, folder)
    is_partly_exempt = not protected and setting_for(config, folder) is not None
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
        "password_for": protected,
        "has_inner_passwords": is_partly_exempt or folder in _folders_above_passwords(config),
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
    """Return the folder whose password setting covers a file or folder, unless a rule exempts any of that."""
    if (setting := setting_for(call.caller.config, name)) is None:
        return None
    survey = Survey(call.caller.config)
    if name.endswith("/"):
        return None if with_addresses(survey, PasswordInfo(name, "", False, 0.0)).exempt else setting.prefix
    return None if survey.readers.is_open(name) else setting.prefix


async def _granted_document(call: Call, folder: str) -> Document:
    """Describe a folder that a grant names. Only a grant for a whole bucket reveals the bucket's size."""
    name, config = top_folder(folder), call.caller.config
    if folder != f"/{name}/" or not (config.bucket(name) or await call.client.internal.is_folder(name)):
        return folder_document(call, folder)
    [info] = await bucket_infos(call.client, [name], config)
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


class _ConfirmedBucket(Named):
    plan: str


class _ConfirmedSite(SiteName):
    plan: str


async def preview_bucket(call: Call, query: Named) -> Document:
    return await _preview(call, _bucket_target(call, query.name))


async def remove_bucket(call: Call, query: _ConfirmedBucket) -> Document:
    return await _remove(call, _bucket_target(call, query.name), query.plan)


async def preview_site(call: Call, query: SiteName) -> Document:
    return await _preview(call, Target.of_site(query.site))


async def remove_site(call: Call, query: _ConfirmedSite) -> Document:
    return await _remove(call, Target.of_site(query.site), query.plan)


async def may_delete(call: Call, prefix: str, *, is_bucket: bool) -> bool:
    """Return True if the caller has the rights that a plan to remove a folder would need.

    Unlike a survey, this looks only for the contents that the caller may not remove.
    """
    caller = call.caller
    if prefix == ROOT or not all(caller.may(action, prefix) for action in basic_actions(is_bucket)):
        return False
    if not caller.may(Action.ADMINISTER, prefix):
        if any(hosts_in(prefix, caller.config)) or await apps_in(call.client, prefix):
            return False
    return caller.may(Action.DEPLOY, prefix) or not await may_have_sites(call.client, prefix)


def _bucket_target(call: Call, name: str) -> Target:
    return Target.of_bucket(name, revokes_keys=call.caller.may(Action.ADMINISTER))


async def _plan(call: Call, target: Target) -> tuple[RemovalPlan, Fact]:
    """Return the plan, and the fact of the files and releases, which the plan's fingerprint leaves out."""
    # These checks come first, because the errors of a survey reveal names.
    for action in basic_actions(target.is_bucket):
        call.caller.check(action, target.prefix)
    contents = await read_contents(call.client, target.prefix, OBJECTS | {Kind.RELEASE})
    plan = await survey(call.client, target)
    for action in plan.actions:
        call.caller.check(action, target.prefix)
    return plan, contents.fact


async def _preview(call: Call, target: Target) -> Document:
    plan, contents = await _plan(call, target)
    return _plan_document(plan) | shown(contents)


async def _remove(call: Call, target: Target, confirmed: str) -> Document:
    plan, contents = await _plan(call, target)
    if "live" in call.seen.values:
        await call.on_site(target.prefix, lambda site: None)  # The page may be older than the preview.
    by_owner = is_owner(call.caller.principal, plan.settings or Bucket(target.bucket))
    by_owner = by_owner and not target.revokes_keys
    await carry_out(call.guarding(contents), plan, confirmed, by=call.caller.author, by_owner=by_owner)
    return _plan_document(plan)


def _plan_document(plan: RemovalPlan) -> Document:
    return plan.document | {
        "plan": plan.fingerprint,
        "domains": list(map(unicode_host, plan.domains)),
        "redirects": list(map(unicode_host, plan.redirects)),
    }
