"""Warnings about hidden files and likely secrets that a put or deploy is about to publish.

Secrets are recognized by their usual file names, and only such files are opened. This catches mistakes; it is
not a secret scanner.
"""

import re
from collections.abc import Iterable, Sequence
from pathlib import PurePath
from typing import Final

from dws.cli import output, prompts
from dws.doctor import site_checks
from dws.doctor.rules.findings import Finding
from dws.doctor.rules.sites import Sites
from dws.protocol.limits import KIB
from dws.sdk.inputs.file_scan import PlannedFile, hidden_among, names_text

_SECRET_NAME: Final = re.compile(r"\.env(rc|[._-].*)?|.*\.(env|p12|pfx)", re.DOTALL)
_SAMPLE_NAME: Final = re.compile(r"\b(example|sample|template|dist)\b")
#: Names that may be private keys. Certificates, public keys and slides also match, so the content decides.
_KEY_NAME: Final = re.compile(r"^id_|(key|_rsa|_ecdsa|_ed25519|\.pem|\.ppk|\.asc)(\.(bak|old|txt)|~)?\Z")
_KEY: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY|PuTTY-User-Key-File-")
#: How much of a file is searched for a private key. A certificate chain may precede the key.
_KEY_WITHIN_BYTES: Final = 64 * KIB
_UNDO_HINTS: Final = {
    "put": "dws rm to remove a stored one",
    "deploy": "--grace 0 to stop serving one from an earlier release",
}


def review(
    plan: Sequence[PlannedFile], to: str, sites: Sites, *, may_ask: bool, command: str = "put"
) -> bool:
    """Warn about invalid site rules, hidden files and likely secrets, and return True to proceed.

    An interactive user must confirm secrets if `may_ask` is set.
    """
    for finding in site_checks.check_files(plan, sites, is_deploy=command == "deploy"):
        output.warn(finding_line(finding))
    if hidden := hidden_among((page.name for page in plan), to):
        advice = "; use dws put --no-hidden to skip them" if command == "put" else ""
        output.warn(f"including hidden files: {_listed(hidden)}{advice}")
    secrets = [page.origin for page in plan if _is_secret(page)]
    if not secrets:
        return True
    output.warn(
        f"likely secrets, which anybody can read unless their pages are private: {_listed(secrets)};"
        f" use dws {command} --exclude NAME to skip one, and {_UNDO_HINTS[command]}"
    )
    if may_ask and prompts.is_interactive():
        return prompts.confirm("store them anyway?", "nothing was stored")
    return True


def confirm_warnings(warnings: Sequence[str], *, may_ask: bool) -> bool:
    """Print warnings, and return False if there are any and an interactive user chooses to stop."""
    output.warn_of_each(warnings)
    return not (warnings and may_ask and prompts.is_interactive()) or prompts.ask("continue anyway?")


def finding_line(finding: Finding) -> str:
    """Format a problem in a `_headers` or `_redirects` file as a one-line warning for `dws put`."""
    # The remedy for a syntax error is obvious, so it is left out.
    advice = "" if finding.code == "rules-unusable" else f"; {finding.next}"
    return output.printable(f"{finding.where}: {finding.text}{advice}")


def warn_of_kept(names: Iterable[str], to: str) -> None:
    """Warn that `put --delete --no-hidden` does not remove the dotfiles that are already in the cluster."""
    if hidden := hidden_among(names, to):
        output.warn(f"previously stored hidden pages are kept: {_listed(hidden)}; remove them with dws rm -r")


def _is_secret(page: PlannedFile) -> bool:
    path = PurePath(page.origin)
    name = path.name.lower()
    if _SECRET_NAME.fullmatch(name):
        return page.size > 0 and not _SAMPLE_NAME.search(name)
    if not (_KEY_NAME.search(name) or ".ssh" in path.parts):
        return False
    with page.path.open("rb") as file:
        return _KEY.search(file.read(_KEY_WITHIN_BYTES)) is not None


def _listed(names: Sequence[str]) -> str:
    return output.printable(names_text(names))
