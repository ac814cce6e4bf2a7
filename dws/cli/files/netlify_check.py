"""Keeps `dws put` from publishing files that a `netlify.toml` protects.

Only a deploy applies all of that file. Its passwords also apply if it is stored, but the file may lie outside
the uploaded folder.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

from dws.access.exposure import Guards, is_headers_file
from dws.access.netlify_toml import NetlifyToml
from dws.access.visibility import published_at, visibility
from dws.cli import exposure, output
from dws.cli.session import Session
from dws.deploy.project import config_above, read_rules
from dws.doctor.rules.sites import check_unapplied
from dws.errors import BadRequest
from dws.protocol.urls import NETLIFY_TOML
from dws.sdk.inputs.file_scan import PlannedFile, names_text
from dws.sdk.stored_guards import GuardReader, local_guards
from dws.tenancy.config import is_in_site


def check_upload(session: Session, paths: Iterable[str], plan: Sequence[PlannedFile], to: str) -> None:
    """Raise BadRequest if anyone could read a file that the `netlify.toml` of the upload protects."""
    site = to.rstrip("/")
    folders = (Path(path) for path in paths if Path(path, "index.html").is_file())
    uploaded = [file.path for file in plan if file.name == f"{site}/{NETLIFY_TOML}"]
    for path in uploaded or filter(None, map(config_above, folders)):
        data = read_rules(path)
        protected = protected_names(NetlifyToml(data), site, [file.name for file in plan])
        if protected and (exposed := _open_among(session, protected, plan)):
            raise BadRequest(
                f"nothing was stored: {path} may protect {names_text(exposed)}, but only a deploy applies it."
                f" Use `dws deploy`, or publish the files unprotected with --exclude {NETLIFY_TOML}"
            )
        # `exposure.review` warns of an uploaded file.
        for finding in () if uploaded else check_unapplied(str(path), data, is_guard=False):
            output.warn(exposure.finding_line(finding))


def protected_names(config: NetlifyToml, site: str, names: Sequence[str]) -> list[str]:
    """Return the names that have a password in `config`, or all of them if it protects in another way."""
    if not config.may_protect:
        return []
    # In a whole project, the rules are for the folder with the built site.
    files = [f"{site}/_headers", *(f"{site}/{folder}/_headers" for folder in config.publish)]
    guards = Guards(dict.fromkeys(files, "\n".join(config.headers).encode()))
    # A rule that denies access works in `_redirects` too, so it may have been copied there.
    if config.refusals or not (guards.password_rules or f"{site}/_redirects" in names):
        guards = Guards(dict.fromkeys(files))
    return list(filter(guards.rule_for, names))


def _open_among(session: Session, names: Sequence[str], plan: Sequence[PlannedFile]) -> list[str]:
    """Return the names that anyone can read after the upload."""
    # Imported late, so that `--help` does not load zmq.
    from dws.sdk.client import calls_of
    from dws.sdk.transport.thread_runner import complete

    with session.client() as client:
        config = client.internal.config()
        headers = (file for file in plan if is_headers_file(file.name))
        uploaded = local_guards(file for file in headers if is_in_site(config.buckets, file.name))
        reader = GuardReader(calls_of(client), config.buckets)
        versions = complete(reader.current_above(names))
        kept = complete(reader.read({name: it for name, it in versions.items() if name not in uploaded}))
    new = Guards(uploaded)
    unguarded = (name for name in names if not (new.rule_for(name) or kept.rule_for(name)))
    return [name for name in unguarded if visibility(config, name).is_open or published_at(config, name)]
