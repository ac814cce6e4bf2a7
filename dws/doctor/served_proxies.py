"""Finds what is left of `dws serve proxy`, which 0.8.0 had, and writes the commands that replace it."""

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from dws.access.visibility import visibility
from dws.doctor.rules.findings import Finding, problem
from dws.protocol.messages import DEAD, ClusterStatus, is_upstream
from dws.protocol.names import normalize_prefix
from dws.routing.proxies import all_proxies
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT
from dws.tenancy.records.app_groups import command_for
from dws.tenancy.upstreams import parse_upstream

_FILES: Final = Path("/etc/dws/proxies")
_ENABLED: Final = Path("/etc/systemd/system/multi-user.target.wants")
_OPTION: Final = re.compile("(?!--strip-prefix)-.*")


class ServedProxy(NamedTuple):
    """A process, or the settings `file` of a dws-proxy@ service. Only a file tells of `strip_prefix`."""

    prefix: str
    url: str
    group: str = ""
    strip_prefix: bool = False
    file: Path | None = None

    @property
    def is_in_use(self) -> bool:
        return self.file is None or (_ENABLED / f"dws-proxy@{self.file.stem}.service").is_symlink()


def served_proxies(status: ClusterStatus) -> list[ServedProxy]:
    """Return the services of this host, and the running processes of all hosts."""
    running = (it for it in status.apps if is_upstream(it.app) and it.state != DEAD)
    found = [ServedProxy(it.prefix, it.app, it.group) for it in running]
    for file in sorted(_FILES.glob("*.env")):
        with suppress(OSError, ValueError, KeyError, StopIteration):
            found.append(_read(file))
    return found


def _read(file: Path) -> ServedProxy:
    lines = re.findall(r"(?m)^\s*PROXY=(.*)", file.read_text("utf-8"))
    words = re.sub("[\"'=]", " ", " ".join(lines[-1:])).split()
    after = dict(zip(["", *words], words, strict=False))
    # The URL is the first word that is neither an option nor an option's value.
    url = next(it for before, it in after.items() if it[0] != "-" and not _OPTION.fullmatch(before))
    url = parse_upstream(url).url
    group, strip_prefix = after.get("--group", "").lower(), "--strip-prefix" in words
    return ServedProxy(normalize_prefix(after["--at"]), url, group, strip_prefix, file)


def replacement(
    prefix: str, config: ClusterConfig, status: ClusterStatus, served: Sequence[ServedProxy] = ()
) -> str:
    """Return the commands that give each domain a proxy at a prefix, or "" if all have one already."""
    groups = [it for it in status.app_groups if it.prefix == prefix]
    pairs = {(it.group, it.url) for it in served}
    # A group without a known process must stay in the list, or its accounts would move.
    pairs |= {(it.name, "UPSTREAM") for it in groups if it.name not in dict(pairs)}
    words = [f"{group}={url}" if group else url for group, url in sorted(pairs)] or ["UPSTREAM"]
    words += ["--hash-by", groups[0].hash_by] if groups else []
    words += ["--strip-prefix"] * any(it.strip_prefix for it in served)
    domains = [it for it in config.domains.values() if it.prefix and prefix.startswith(it.prefix)]
    # A domain for `/` does not publish the private buckets, and must not begin to through a proxy.
    domains = [it for it in domains if it.prefix != ROOT or visibility(config, prefix, it.host).is_open]
    existing = {it.name for it in all_proxies(config)}
    commands = []
    for domain in sorted(domains, key=lambda it: it.host):
        if (name := domain.host + prefix[len(domain.prefix) - 1 : -1]) not in existing:
            # `/` cannot be reserved, so only a domain without that folder keeps its files private.
            commands += [["domain", "rm", domain.host]] * (prefix == ROOT) + [["proxy", "add", name, *words]]
    if not domains:
        add = shlex.join(["dws", "proxy", "add", f"HOST{prefix[:-1]}", *words])
        return f"`{add}` (if {prefix} is private or has a password, first `dws password set HOST`)"
    return ", ".join(f"`{shlex.join(['dws', *it])}`" for it in commands)


def leftover_findings(
    found: Sequence[ServedProxy], config: ClusterConfig, status: ClusterStatus
) -> Iterator[Finding]:
    """Yield a problem for each prefix that still has a process or a service of `dws serve proxy`."""
    for prefix in sorted({it.prefix for it in found}):
        served = [it for it in found if it.prefix == prefix]
        files = [it.file for it in served if it.file]
        steps = [f"on its host, run {add}"] if (add := replacement(prefix, config, status, served)) else []
        if add and not files:
            steps[0] += ", with --strip-prefix if the process has that option"
        stops = (f"run `systemctl disable --now dws-proxy@{it.stem}` and `rm {it}`" for it in files)
        steps += list(stops) or ["stop the process"]
        if groups := [it.name for it in status.app_groups if it.prefix == prefix]:
            steps.append(f"run `{command_for('rm', prefix, *groups)}`")
        text = "has a `dws serve proxy`, which gets no requests from the gateways of dws 0.9.0"
        yield problem("served-proxy", prefix, text, "; then ".join(steps))
