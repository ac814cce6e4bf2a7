"""The `dws doctor` rules for marks, and for what addresses withhold. See docs/guides/who-can-read.md."""

from collections.abc import Iterable, Iterator

from dws.doctor.rules.findings import Finding, notice, problem
from dws.primitives.plurals import names_text
from dws.primitives.printable import shell_word
from dws.routing.readers import Readers


def not_started(reason: str) -> Finding:
    text = "addresses without a guard still serve hidden files, and files that are guarded elsewhere"
    remedy = reason or "that ends within a minute; if it does not, read the log of a host"
    return notice("withholding-pending", "cluster", text, remedy)


def unconfirmed_mark(address: str, file: str) -> Finding:
    """Return the finding for a mark of the upgrade. `file` declares its domain or bucket, or is ""."""
    text = "anyone can read here what a guard covers at another address; the upgrade has kept this open"
    in_file = f", or write the mark in the file {file}" if file else ""
    remedy = (
        f"if that is meant, run `dws mark add {shell_word(address)}`{in_file}; otherwise run"
        f" `dws mark rm {shell_word(address)}`, and if the address has a proxy, give it a guard first"
    )
    return problem("mark-unconfirmed", address, text, remedy)


def second_way(address: str, reason: str, *, is_upstream: bool) -> Finding:
    """Return the finding for an address that has neither a guard nor a mark for what is guarded elsewhere."""
    remedy = f"give it a guard; if it is meant for everyone, run `dws mark add {shell_word(address)}`"
    if is_upstream:
        return problem("upstream-open", address, f"anyone can reach this path, although {reason}", remedy)
    return notice("guarded-withheld", address, f"visitors get no files here, because {reason}", remedy)


def hidden_file_findings(readers: Readers, names: Iterable[str]) -> Iterator[Finding]:
    """Yield a notice for the hidden files that visitors would get if an owner had named them."""
    if addresses := {name: it.host + it.path for name in names for it in readers.hidden_ways(name)}:
        text = (
            f"visitors do not get these hidden files or credentials: {names_text(list(addresses), limit=20)}"
        )
        remedy = (
            "if one is meant for visitors, upload it again with --include-hidden, or mark it or its hidden"
            f" folder, as with `dws mark add {shell_word(min(addresses.values()))}`; otherwise do nothing"
        )
        yield notice("hidden-withheld", "cluster", text, remedy)
