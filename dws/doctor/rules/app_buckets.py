"""The `dws doctor` rule for an application's private bucket that the application's own domain publishes.

At the root of a domain's folder, stored files take precedence over an app. That is intended for a site and
for static files, but an application's uploads are then served past its login.
"""

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from dws.access.password_settings import setting_for
from dws.access.visibility import Visibility, visibility
from dws.doctor.rules.findings import Finding, notice, problem
from dws.protocol.urls import is_rules_file
from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.records import Domain

#: Where Django and Flask expect the files that everyone may read.
STATIC_FOLDER: Final = "static/"
HOME_PAGE: Final = "index.html"


def writable_folders(config: ClusterConfig, now: float) -> dict[str, str]:
    """Return each prefix in which a key other than an admin's can store files, with that key's name."""
    keys = (it for it in config.keys.values() if not (it.admin or it.why_invalid(now)))
    return {prefix: key.name for key in keys for prefix in (*key.write, *key.objects)}


def published_files(
    config: ClusterConfig, domain: Domain, app_prefixes: Iterable[str], names: Iterable[str]
) -> list[str]:
    """Return the private files among `names` that a domain serves to anyone, apart from static files."""
    root = domain.prefix
    excluded = (
        root + STATIC_FOLDER,
        *(it for it in app_prefixes if len(it) > len(root)),
        *(f"{root[:-1]}{it.path}/" for it in config.proxies.get(domain.host, ()) if it.path),
    )
    return [
        name
        for name in names
        if visibility(config, name, domain.host) is Visibility.PUBLISHED
        and not (name.startswith(excluded) or is_rules_file(name) or setting_for(config, name))
    ]


def app_bucket_findings(
    domain: Domain, files: Sequence[str], writers: Mapping[str, str]
) -> Iterator[Finding]:
    """Yield a finding if the files that a domain publishes beside its app look like that app's data.

    There are two signs: an access key stores files there, and the folder has no home page. One sign gives a
    notice, and both give a problem.

    Args:
        writers: The result of `writable_folders`.
    """
    written = [(name, key) for name in files for prefix, key in writers.items() if name.startswith(prefix)]
    is_site = domain.prefix + HOME_PAGE in files
    if not files or (is_site and not written):
        return
    example, key = written[0] if written else (files[0], "")
    bucket = top_folder(example)
    text = (
        f"anyone can download the files of the private bucket {bucket} from this domain, without the app's"
        f" login, such as /{example.removeprefix(domain.prefix)}"
    )
    if key:
        text += f"; the access key {key} stores files there"
    remedy = (
        "if they are the app's data, move them to a bucket that has no domain; if the whole bucket is meant"
        f" for everyone, run `dws bucket set {shlex.quote(bucket)} --public`"
    )
    yield (problem if key and not is_site else notice)("app-bucket-published", domain.host, text, remedy)
