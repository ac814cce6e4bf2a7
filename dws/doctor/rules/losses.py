"""The rules of `dws doctor` for pages without a live copy."""

from collections.abc import Iterator, Sequence
from typing import Final

from dws.access.losses import reason_to_stay
from dws.doctor.rules.findings import Finding, notice, problem
from dws.primitives.plurals import counted
from dws.protocol.messages import ClusterStatus, LossStatus
from dws.protocol.names import is_in_releases, site_of

_BRING_BACK: Final = "bring the unavailable servers back; `dws stat NAME` shows which servers stored a page"
_RESTORE: Final = "restore them from a backup with `dws restore`, or upload them again"
_ACCEPT: Final = (
    f"list the lost files with `dws lost ls`; {_RESTORE}; give up the rest with `dws lost accept`"
)


def loss_findings(status: ClusterStatus, absent: Sequence[str]) -> Iterator[Finding]:
    """Yield one problem for all that cannot be read, and a notice for the losses that affect no current file.

    `absent` names the unavailable web servers.
    """
    lost, texts, remedies = status.lost or LossStatus(), list[str](), list[str]()
    if lost.pages:
        texts.append(f"has lost {counted(lost.pages, 'file')}, with no live copy left: {_names_text(lost)}")
        remedies += dict.fromkeys(reason_to_stay(name) or _ACCEPT for name in sorted(lost.names))
    if unavailable := status.unavailable_pages:
        what = "other " * bool(texts) + ("pages or kept versions" if status.kept_versions else "pages")
        where = f"; unavailable servers: {', '.join(absent)}" if absent else ""
        texts.append(f"{unavailable:,} {what} have no live copy and cannot be read{where}")
        remedies.insert(0, _BRING_BACK if absent else f"no server is missing, so {_RESTORE}")
    if texts:
        yield problem("no-copy", "cluster", "; ".join(texts), "; ".join(remedies))
    others = {"earlier version": lost.versions, "internal record": lost.records}
    if listed := " and ".join(counted(count, noun) for noun, count in others.items() if count):
        yield notice(
            "lost-history", "cluster", f"has no copy of {listed}; no current file is among them",
            "list them with `dws lost ls`; `dws lost accept` drops the versions that are not locked, and"
            " stores settings and audit entries again",
        )  # fmt: skip


def _names_text(lost: LossStatus) -> str:
    names = (f"parts of the site {site_of(it)}/" if is_in_releases(it) else it for it in sorted(lost.names))
    more = lost.pages - len(lost.names)
    return ", ".join(dict.fromkeys(names)) + (f" and {more:,} more" if more else "")
