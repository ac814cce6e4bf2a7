"""The `dws get` command, which downloads pages to files or to standard output."""

import os
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, nullcontext
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import IO, BinaryIO, NamedTuple, cast

import click
from blake3 import blake3

from dws.cli import exits, output, prompts, released, times, trees
from dws.cli.files import name_hints
from dws.cli.files.pages import pages_within
from dws.cli.help_layout import examples
from dws.cli.history_text import WrittenFiles
from dws.cli.local_path import PATH_TEXT
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, text_command
from dws.errors import DwsError, ErrorReason, IntegrityError, NotFound, Unavailable
from dws.hazards import Hazard
from dws.primitives.printable import shell_word
from dws.protocol.limits import KIB
from dws.runtime.spill import Sorter, SpilledList
from dws.sdk.batching import grouped_by_size
from dws.sdk.client import Client
from dws.sdk.inputs.target_file import TargetFile
from dws.sdk.version_calls import find_by_id


class PageFile(NamedTuple):
    """A page to download and its target file. `size` is -1 if it is unknown."""

    name: str
    size: int
    path: str  # relative to the target directory
    modified: float = 0.0  # modification time to set on the file; 0 if unknown
    version: int = 0  # 0 for the current one
    digest: bytes = b""  # of the content that `modified` belongs to


class _Plan(NamedTuple):
    """The pages to download into a directory, apart from the `unfit` ones. `pages` is iterated repeatedly."""

    directory: Path
    pages: Iterable[PageFile]
    unfit: set[trees.Target]
    is_named: bool = True  # False if the names come from a listing

    def wanted(self) -> Iterator[PageFile]:
        return (page for page in self.pages if (page.name, page.path) not in self.unfit)


@examples("""
  dws get /docs/intro.html              write intro.html
  dws get /index.html -o -              print it
  dws get /a.css /b.css -o styles/      write styles/a.css, styles/b.css
  dws get -r / -o site                  download all files into site/
  dws get -r /docs -o manual            download the files under /docs/ into manual/
  dws get -r / -o site --skip-unfit     skip the file /a if /a/b also exists
  dws get /shop/prices.csv --at 2h      download the file as it was two hours ago
  dws get /shop/prices.csv --version 3.17
""")
@click.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.option("-r", "--recursive", is_flag=True, help="Download all files under each NAME into a directory.")
@click.option(
    "-o", "--output", "to", metavar="PATH", type=PATH_TEXT, help="Target file or directory, or - for stdout."
)
@click.option("--skip-unfit", is_flag=True, help="Skip files that cannot be saved locally, with a warning.")
@click.option("--at", metavar="TIME", type=times.moment, help=f"Get an earlier time, {times.EXAMPLES}.")
@click.option("--version", metavar="V", callback=times.version, help="Get this version of one file.")
@prompts.yes_option
@text_command
def get(
    session: Session, /, names: tuple[str, ...], recursive: bool, to: str | None, skip_unfit: bool,
    at: float | None, version: str, yes: bool,
) -> int:  # fmt: skip
    """Download files, or print them to standard output.

    Each file is read from the least loaded server that stores it. By default, the local file is named after
    the last segment of NAME. An existing local file is replaced after the download is complete and its
    checksum is verified. As with cp, it keeps its permissions, and a link is followed. If a file is lost or
    damaged, the others are still downloaded, and then the command fails.

    With -r, the contents of each folder go directly into the target directory, and each file keeps its
    modification time. Links inside that directory are never followed.

    If some files cannot be saved locally, they are listed and nothing is written. This happens if a name is
    too long or not allowed on this system, if the file system takes /a and /A for one file, or if both /a and
    /a/b exist, so that `a` would be both a file and a directory. Use --skip-unfit to download the others.

    --at and --version read from the bucket's history; see `dws history`.
    """
    if to is None and len(names) > 1 and names[0].startswith("/"):
        is_local_folder = not recursive and names[-1].endswith("/") and os.path.isdir(names[-1])
        if is_local_folder or not names[-1].startswith("/"):
            raise click.UsageError(_last_name_advice(names[-1]))
    name_hints.check_names(session, names, recursive)
    if recursive and to == "-":
        raise click.UsageError("-r cannot write to standard output; pass a directory to -o")
    if version and (recursive or at is not None or len(set(names)) > 1):
        raise click.UsageError("--version requires exactly one file, and cannot be combined with -r or --at")
    if at is not None:
        trees.reject_tenancy_history(names)
    _check_target(names, recursive, to)
    is_past = bool(version) or at is not None
    with session.client() as client, exits.looking_in_history() if is_past else nullcontext():
        versions = {} if recursive else {name: _version_of(client, name, at, version) for name in names}
        if to == "-":
            return _to_stdout(session, client, [(name, versions[name]) for name in names])
        if to is None and len(names) > 1 and not is_past and _is_local_target(client, names[-1]):
            raise exits.ExplainedNotFound(_last_name_advice(names[-1]))
        with ProgressBar("find the files") as bar:
            if len(versions) == 1 and to and not to.endswith(("/", os.sep)) and not Path(to).is_dir():
                [(name, number)] = versions.items()
                plan = _Plan(Path(), [PageFile(name, -1, to, version=number)], set())
            else:
                pages = _tree(session, client, names, at, bar) if recursive else _files(versions)
                bar.begin("check the paths", trees.PASSES * len(pages), unit="check")
                plan = _checked_plan(Path(to or "."), pages, skip_unfit, bar)._replace(is_named=not recursive)
        if not recursive:
            prompts.require_consent(_read_only_hazards(plan), yes=yes)
        missing = _download(client, plan)
        released.note_active_release(client, set(names) - set(missing))
        if not recursive:
            return name_hints.report_missing(session, client, missing)
    output.warn_of_each(f"{name} was removed during the download" for name in missing)
    return exits.OK


def _download(client: Client, plan: _Plan) -> list[str]:
    """Write the files and name them, even after a failure. Return the names of the missing pages."""
    count, total = sum(1 for _ in plan.wanted()), sum(max(0, it.size) for it in plan.wanted())
    written, details = WrittenFiles(), ""
    try:
        with ProgressBar("get", count, total) as bar:
            missing = _write_all(client, plan, count, bar, written)
        details = "" if plan.is_named else f", {output.bytes_text(total)}, below {plan.directory}"
    finally:
        if written.count:
            summary = f"wrote {output.pages_text(written.count)}{details}{written.replaced_text}"
            output.say("\n".join([summary, *written.lines()]))
    return missing


def _is_local_target(client: Client, name: str) -> bool:
    """Return True for a name such as /tmp/a.txt, which is in a local directory but in no stored folder."""
    folder = name if os.path.isdir(name) else os.path.dirname(name)
    return os.path.isdir(folder) and not (
        folder == "/" or name_hints.is_folder(client, folder) or any(client.stat([name.rstrip("/")]))
    )


def _last_name_advice(name: str) -> str:
    return output.printable(f"{name} is not a stored file; write `-o {shell_word(name)}` for a local target")


def _read_only_hazards(plan: _Plan) -> list[Hazard]:
    files = filter(Path.is_file, (plan.directory / page.path for page in plan.wanted()))
    names = [str(it) for it in files if not os.access(it, os.W_OK)]
    return [Hazard(ErrorReason.LOSS, "this would replace read-only files", names, "", "yes")] if names else []


def _version_of(client: Client, name: str, at: float | None, version: str) -> int:
    """Return the version that --at or --version selects, or 0 for the current one. Raises NotFound."""
    if not version:
        return 0 if at is None else client.version_at(name, at).version
    if (found := client.internal.run(find_by_id, name, version)) is None:
        raise NotFound(f"there is no version {version} of {name}")
    return found.version


def _check_target(names: Sequence[str], recursive: bool, to: str | None) -> None:
    if to is not None and to != "-" and Path(to).exists() and not Path(to).is_dir():
        if recursive or len(set(names)) > 1:
            what = "-r" if recursive else f"downloading {len(set(names)):,} files"
            raise click.UsageError(f"-o {to} is a file, but {what} requires a new or existing directory")


def _files(versions: dict[str, int]) -> list[PageFile]:
    """Map each of these pages to a file that is named after the page's last segment."""
    return [PageFile(name, -1, name.rpartition("/")[2], version=it) for name, it in versions.items()]


def _tree(
    session: Session, client: Client, prefixes: Sequence[str], at: float | None, bar: ProgressBar
) -> SpilledList[PageFile]:
    """Map every page under the prefixes to its path below the prefix. Raise NotFound if one has none."""
    pages, empty = SpilledList(list[PageFile]), list[str]()
    for prefix in prefixes:
        count_before = len(pages)
        for it in bar.counting(pages_within(client, prefix, at=at)):
            path, version = trees.relative(it.name, prefix), 0 if at is None else it.version
            pages.append(PageFile(it.name, it.size, path, it.modified, version, it.digest))
        if len(pages) == count_before:
            empty.append(prefix)
    if empty:
        raise name_hints.nothing_found(session, client, empty)
    return pages if len(prefixes) == 1 else SpilledList(list[PageFile]).extend(_without_repeats(pages))


def _without_repeats(pages: Iterable[PageFile]) -> Iterator[PageFile]:
    """Yield each page once for each of its paths. Pages with the same path keep their order."""
    path_of = attrgetter("path")
    for _, same in groupby(Sorter(list[PageFile], path_of, pages), path_of):
        yield from {page.name: page for page in same}.values()


def _checked_plan(directory: Path, pages: Iterable[PageFile], skip_unfit: bool, bar: ProgressBar) -> _Plan:
    def targets() -> Iterator[trees.Target]:
        return ((page.name, page.path) for page in bar.counting(pages))

    unfit = trees.unfit_targets(targets, directory, skip_unfit=skip_unfit, on_checked=lambda: bar.advance(1))
    return _Plan(directory, pages, unfit)


def _write_all(
    client: Client, plan: _Plan, count: int, bar: ProgressBar, written: WrittenFiles
) -> list[str]:
    """Download the `count` pages to their files, and return the names of the pages that do not exist.

    A lost or damaged page raises its error only after the other pages are written.
    """
    missing: list[str] = []
    failures = Counter[type[DwsError]]()
    for group in grouped_by_size(plan.wanted()):
        contents = _read_batch(client, group, bar)
        for page in group:
            try:
                _write_page(client, plan, page, contents.get(page.name), bar, written)
            except NotFound:
                missing.append(page.name)
            except DwsError as error:
                if count == 1 or not _affects_one_page(error):
                    raise
                failures[Unavailable if isinstance(error, Unavailable) else IntegrityError] += 1
                bar.warn(f"skipped {page.name}: {str(error).removeprefix(f'{page.name}: ')}")
        bar.advance(len(group), sum(max(0, page.size) for page in group))
    if failures:
        output.report_missing(missing)
        summary = f"wrote {written.count:,} of {count:,} files"
        raise next(iter(failures))(f"{summary}; {failures.total():,} could not be read")
    return missing


def _write_page(
    client: Client, plan: _Plan, page: PageFile, data: bytes | None, bar: ProgressBar, written: WrittenFiles
) -> None:
    """Write a page to its file. The page is downloaded unless `data` has its content."""
    target = plan.directory / page.path
    loses_link = not plan.is_named and target.is_symlink()
    is_replaced = loses_link or target.is_file()
    if not target.parent.is_dir():
        target.parent.mkdir(parents=True, exist_ok=True)
    with closing(TargetFile(target, is_named=plan.is_named)) as target_file:
        file = target_file.open()
        if data is None:
            digest = client.download(page.name, file, on_progress=bar, version=page.version).digest
        else:
            digest = blake3(data).digest()
            file.write(data)
        target_file.commit(_modified_at(client, page, digest))
    written.add(str(target), is_replaced=is_replaced)
    if loses_link:
        bar.warn(f"{target} was a symbolic link and is now a file; the link's target is unchanged")


def _modified_at(client: Client, page: PageFile, digest: bytes) -> float:
    """Return the modification time of the downloaded content, which may be newer than the listing, or 0."""
    if page.digest in (b"", digest):
        return page.modified
    [current] = client.stat([page.name])
    return current.record.modified if current and current.record.digest == digest else 0.0


def _read_batch(client: Client, group: Sequence[PageFile], bar: ProgressBar) -> dict[str, bytes]:
    """Return the content of small pages, or {} if they must be downloaded one by one."""
    if len(group) == 1 or group[0].version:  # a batch can only read current versions
        return {}
    try:
        return client.get_many([page.name for page in group], bar)
    except DwsError as error:
        if not (isinstance(error, NotFound) or _affects_one_page(error)):
            raise
        return {}


def _affects_one_page(error: DwsError) -> bool:
    """Return True for a lost or damaged page. Other errors, such as timeouts, would recur for every page."""
    return isinstance(error, IntegrityError) or error.reason == ErrorReason.NO_LIVE_COPY


def _to_stdout(session: Session, client: Client, pages: Sequence[tuple[str, int]]) -> int:
    stdout = sys.stdout.buffer
    sink = TerminalWarner(stdout) if stdout.isatty() else stdout
    for name, version in pages:
        try:
            client.download(name, cast(BinaryIO, sink), version=version)
        except NotFound:
            return name_hints.report_missing(session, client, [name])
    stdout.flush()
    released.note_active_release(client, (name for name, _ in pages))
    return exits.OK


class TerminalWarner:
    """A stream that writes to a terminal, and prints a warning if the data starts with binary content."""

    def __init__(self, terminal: IO[bytes]) -> None:
        self._terminal = terminal
        self._first = True

    def write(self, data: bytes | bytearray | memoryview, /) -> int:
        if self._first and b"\0" in bytes(data[: 4 * KIB]):
            output.warn("this file is binary and may garble the terminal; use -o FILE to save it")
        self._first = False
        return self._terminal.write(data)
