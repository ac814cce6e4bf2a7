"""Decides which part of the request log a reader may see."""

from dws.access.policy import decide, decide_right
from dws.access.principal import Action, Principal
from dws.logs.query import Folder
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.records.restrictions import Right


def readable_folders(principal: Principal, config: ClusterConfig) -> tuple[Folder, ...] | None:
    """Return the folders whose requests the reader may see, or None for the whole log.

    The log shows visitors' addresses and the names of files. So only those who manage a folder see its
    requests, and the key of an application or an upload form sees none.
    """
    if principal.is_admin:
        return None

    def created_at(prefix: str) -> float:
        return config.buckets.get(top_folder(prefix), DEFAULTS).created_at

    return tuple(
        Folder(prefix, created_at(prefix), has_s3=action is Action.CONFIGURE)
        for action in (Action.CONFIGURE, Action.DEPLOY)
        for prefix in principal.folders(action)
        if not (decide(principal, action, prefix, config) or decide_right(principal, Right.LIST, prefix))
    )
