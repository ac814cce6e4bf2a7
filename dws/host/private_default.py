"""`--private-by-default`, which makes `/` private and turns its history on.

A new cluster cannot store that setting before its nodes run. Its first roster therefore has a mark, and no
host serves HTTP until the setting is stored and the mark is gone. After that, the setting is the operator's.
"""

import time
from typing import Final

from msgspec.structs import replace

from dws.access.visibility import Visibility, visibility
from dws.errors import TryAgain
from dws.host.roster import Roster
from dws.host.roster_store import RosterStore
from dws.protocol.messages import Apps, AppsAre
from dws.sdk.client import Client
from dws.sdk.inputs.file_scan import names_text
from dws.tenancy.history import default_history_s
from dws.tenancy.provisioning import AUTHOR
from dws.tenancy.records import ROOT, Bucket

_MARK: Final = "founding.private"
_SETTLE_MAX_S: Final = 30.0
_POLL_S: Final = 0.2


def founding_settings(is_private: bool) -> dict[str, str]:
    """Return a new cluster's initial settings, which record whether it must still be made private."""
    return {_MARK: "true"} if is_private else {}


def is_pending(roster: Roster) -> bool:
    """Return True if the cluster was founded as private, but may not be private yet."""
    return _MARK in roster.settings


def finish_founding(store: RosterStore) -> None:
    """Store the settings of `/` and remove the mark. Any host may do this, and it can be repeated."""
    if is_pending(store.read()):
        root = store.client.bucket(ROOT).settings or Bucket(ROOT)
        if root.public is None:
            _close(store.client, root)
        store.change(lambda it: replace(it, settings={k: v for k, v in it.settings.items() if k != _MARK}))


def apply_to_existing(client: Client) -> str:
    """Make an existing cluster private by default. Return "" on success, or else the reason for refusing.

    The change is refused if an operator has configured `/`, or if public files or apps would go offline.
    """
    config = client.internal.config()
    refusal, command = "--private-by-default is refused", "`dws bucket set / --private"
    if root := config.buckets.get(ROOT):
        remedy = f"Run {command}`, or turn the option off"
        return "" if root.public is False else f"{refusal}, because an operator has configured /. {remedy}"
    if not (names := client.internal.undecided_folders(config)):
        names = sorted(it for it in _app_prefixes(client) if visibility(config, it) is Visibility.UNDECIDED)
    if names:
        return (
            f"{refusal}, because it would close {names_text(names)}. Anyone can still read new folders. Run"
            f" `dws bucket set NAME --public` for each that must stay open, and then {command} --history 7d`"
        )
    _close(client, Bucket(ROOT))
    return ""


def _app_prefixes(client: Client) -> set[str]:
    deadline = time.monotonic() + _SETTLE_MAX_S
    while time.monotonic() < deadline:
        table: AppsAre = client.internal.call(Apps())
        if table.settled:
            return {*(table.reserved or ()), *(app.prefix for app in table.apps or ())}
        time.sleep(_POLL_S)
    raise TryAgain("the balancer has just started and may not know all apps yet; try again")


def _close(client: Client, root: Bucket) -> None:
    history_s = default_history_s(client.status().default_history) if root.history_s is None else None
    client.set_bucket(ROOT, public=False, history_s=history_s, expected=root, by=AUTHOR)
