"""Decides which part of the request log a reader may see."""

from collections.abc import Collection

from dws.access.policy import decide, decide_right, has_ended
from dws.access.principal import Action, FrontEnd, Principal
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


def visible_key_names(names: Collection[str], folders: Collection[Folder], config: ClusterConfig) -> set[str]:
    """Return those of `names` whose access key has a grant in or above one of a reader's folders.

    Any other key belongs to another customer, even if it has sent a request to such a folder.
    """

    def has_grant(sender: Principal) -> bool:
        return any(
            (granted.startswith(folder.prefix) or folder.prefix.startswith(granted))
            and not has_ended(sender, granted, config)
            for granted in sender.folders(Action.READ, Action.DEPLOY)
            for folder in folders
        )

    keys = (it for it in config.keys.values() if it.name in names)
    return {it.name for it in keys if has_grant(Principal.of_key(FrontEnd.HTTP, it))}
