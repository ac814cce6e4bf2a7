"""The API that previews and carries out the removal of a bucket or a site."""

from dws.access.policy import is_owner
from dws.access.principal import Action
from dws.bulk.removal.plan import RemovalPlan, Target, basic_actions, hosts_in
from dws.bulk.removal.stages import carry_out
from dws.bulk.removal.survey import apps_in, may_have_sites, survey
from dws.protocol.namespace import OBJECTS, Kind
from dws.tenancy.records import ROOT, Bucket
from dws.tenancy.validation import unicode_host
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.parameters import Named, SiteName
from dws.web.console.requests.seen import Fact, read_contents, shown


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
    return _document(plan) | shown(contents)


async def _remove(call: Call, target: Target, confirmed: str) -> Document:
    plan, contents = await _plan(call, target)
    if "live" in call.seen.values:
        await call.on_site(target.prefix, lambda site: None)  # The page may be older than the preview.
    by_owner = is_owner(call.caller.principal, plan.settings or Bucket(target.bucket))
    by_owner = by_owner and not target.revokes_keys
    await carry_out(call.guarding(contents), plan, confirmed, by=call.caller.author, by_owner=by_owner)
    return _document(plan)


def _document(plan: RemovalPlan) -> Document:
    return plan.document | {
        "plan": plan.fingerprint,
        "domains": list(map(unicode_host, plan.domains)),
        "redirects": list(map(unicode_host, plan.redirects)),
    }
