"""The routes of the API. A test sends each of them with the key of a customer who must be refused."""

from collections.abc import Awaitable, Callable
from typing import Final

from msgspec import Struct

from dws.access.principal import Action
from dws.web.console.api import (
    access,
    buckets,
    cluster,
    deletions,
    deploys,
    files,
    history,
    links,
    passwords,
    proxies,
    removals,
    sites,
)
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.parameters import Parameters, body_of, query_of
from dws.web.server.headers import HttpError

#: Takes the `Call`, and may take `query` or `body`, whose annotation is the type of the request's parameters.
#: Returns the JSON document to send, or None if it has sent a response itself.
Handler = Callable[..., Awaitable[Document | Struct | None]]

_ADMIN_ROUTES: Final[dict[str, dict[str, Handler]]] = {
    "/api/domain-files": {"GET": sites.count_domain_files},
    "/api/domains": {"GET": sites.list_domains, "POST": sites.add_domain, "DELETE": sites.remove_domain},
    "/api/certificate-retries": {"POST": sites.retry_certificate},
    "/api/proxies": {
        "GET": proxies.list_proxies,
        "POST": proxies.add_proxy,
        "PATCH": proxies.set_proxy,
        "DELETE": proxies.remove_proxy,
    },
    "/api/keys": {"GET": access.list_keys, "POST": access.create_key, "DELETE": access.revoke_key},
    "/api/key-changes": {"GET": access.key_changes},
    "/api/audit": {"GET": access.audit_log},
    "/api/alerts": {
        "GET": cluster.list_receivers,
        "POST": cluster.add_receiver,
        "DELETE": cluster.remove_receiver,
    },
    "/api/alert-tests": {"POST": cluster.send_test_alert},
    "/api/contents": {"GET": cluster.contents},
    "/api/backup": {"GET": cluster.backup},
    "/api/doctor": {"GET": cluster.doctor},
    "/api/events": {"GET": cluster.events},
}
#: The other handlers check the caller's grants. A path that ends with a slash is followed by a file's name.
ROUTES: Final[dict[str, dict[str, Handler]]] = {
    **_ADMIN_ROUTES,
    "/api/session": {"GET": access.session},
    "/api/buckets": {
        "GET": buckets.list_buckets,
        "POST": buckets.create_bucket,
        "PATCH": buckets.set_bucket,
        "DELETE": removals.remove_bucket,
    },
    "/api/bucket-removal": {"GET": removals.preview_bucket},
    "/api/folder": {"GET": files.list_folder, "DELETE": files.remove_folder},
    "/api/folder-size": {"GET": files.folder_size},
    f"{files.FILES}/": {"GET": files.describe_file, "PUT": files.write_file, "DELETE": files.write_file},
    "/api/upload-reviews": {"POST": files.review_upload},
    "/api/moves": {"POST": files.move},
    "/api/links": {"GET": links.list_links, "POST": links.create_link, "DELETE": links.withdraw_link},
    "/api/versions": {"GET": history.list_versions, "POST": history.restore_version},
    "/api/deleted": {"GET": deletions.list_deleted},
    "/api/deletions": {"GET": deletions.list_deletions, "POST": deletions.record_action},
    "/api/undo": {"GET": history.preview_undo, "POST": history.undo},
    "/api/bulk-changes": {"GET": cluster.list_bulk_changes, "DELETE": cluster.abandon_bulk_change},
    "/api/sites": {"GET": sites.list_sites},
    "/api/site": {
        "GET": sites.describe_site,
        "PATCH": sites.activate_release,
        "DELETE": removals.remove_site,
    },
    "/api/site-removal": {"GET": removals.preview_site},
    "/api/site-grace": {"DELETE": sites.withdraw_files},
    "/api/site-changes": {"GET": sites.list_changes},
    "/api/site-traffic": {"GET": sites.traffic},
    "/api/deploys": {"POST": deploys.deploy},
    "/api/site-file": {"PUT": deploys.edit_file},
    "/api/site-edits": {"POST": deploys.edit_files},
    "/api/previews": {"DELETE": deploys.remove_preview},
    "/api/passwords": {
        "GET": passwords.list_passwords,
        "POST": passwords.set_password,
        "DELETE": passwords.remove_password,
    },
    "/api/logs": {"GET": cluster.list_log_entries},
    "/api/hosts-behind": {"GET": cluster.hosts_behind},
}


async def dispatch(call: Call) -> Document | Struct | None:
    """Decode a request's parameters, and return the result of its handler. Raises HttpError or DwsError."""
    method, route = call.request.method, _route_of(call.request.path)
    handlers = ROUTES.get(route)
    if handlers is None:
        raise HttpError(404, "there is no such route in the console's API")
    if method not in handlers:
        allowed = ", ".join(handlers)
        raise HttpError(405, f"this route accepts only {allowed}", (("allow", allowed),))
    if route in _ADMIN_ROUTES:
        call.caller.check(Action.ADMINISTER)
    handler, kinds = handlers[method], handlers[method].__annotations__
    # Without `query`, every parameter in the URL is unknown, and so an error.
    query = query_of(call.request, kinds.get("query", Parameters))
    if "body" in kinds:
        return await handler(call, await body_of(call.reader, kinds["body"]))
    return await (handler(call, query) if "query" in kinds else handler(call))


def operation_name(method: str, path: str) -> str:
    """Return a request's method and route without any file name, or "" if there is no such route."""
    route = _route_of(path)
    return f"{method} {route}" if method in ROUTES.get(route, ()) else ""


def _route_of(path: str) -> str:
    return f"{files.FILES}/" if path.startswith(f"{files.FILES}/") else path
