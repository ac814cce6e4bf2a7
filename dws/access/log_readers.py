"""Decides which part of the request log a reader may see."""

from dws.access.policy import decide, has_ended
from dws.access.principal import Action, Principal
from dws.logs.query import Folder
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder


def readable_folders(principal: Principal, config: ClusterConfig) -> tuple[Folder, ...] | None:
    """Return the folders whose requests the reader may see, or None for the whole log.

    The log shows visitors' addresses and the names of files. So only those who manage a folder see its
    requests, and the key of an application or an upload form sees none.
    """
    if principal.is_admin:
        return None

    def folder(prefix: str, has_s3: bool) -> Folder:
        return Folder(prefix, config.buckets.get(top_folder(prefix), DEFAULTS).created_at, has_s3)

    return tuple(
        folder(prefix, has_s3=needed is Action.LIST)
        for granted, needed in ((Action.CONFIGURE, Action.LIST), (Action.DEPLOY, Action.DEPLOY))
        for prefix in principal.folders(granted)
        if not (has_ended(principal, prefix, config) or decide(principal, needed, prefix, config))
    )
