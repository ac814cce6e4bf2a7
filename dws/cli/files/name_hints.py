"""Explains a name that finds no page, such as a folder or a wildcard, with the command that works."""

import re
from collections.abc import Sequence
from typing import Final

import click

from dws.cli import exits, output, released, trees
from dws.cli.history_text import command_text
from dws.cli.session import Session
from dws.errors import BadName, DwsError, NotFound
from dws.primitives.printable import shell_word
from dws.protocol.names import folders_above, name_error
from dws.sdk.client import Client
from dws.settings.moments import moment_text

#: The most names, and the most folders above each, for which a hint looks something up.
_LOOKUPS_MAX: Final = 10
_WILDCARD: Final = re.compile(r"[*?]")


def is_folder(client: Client, name: str) -> bool:
    prefix = name.removesuffix("/") + "/"
    return not name_error(prefix + "-") and bool(client.listing(prefix, limit=1).records)


def check_names(session: Session, names: Sequence[str], recursive: bool) -> None:
    """Raise BadName for an invalid name, and for one that ends with a slash unless `recursive` is set."""
    for name in names:
        trees.check_name_or_prefix(name, recursive or name.endswith("/"))
        if name.endswith("/") and not recursive:
            raise BadName(output.printable(_folder_text(session, name)))


def report_missing(session: Session, client: Client, names: Sequence[str]) -> int:
    """Print an error for each name that is not a page, and return the exit code."""
    for name in names[:_LOOKUPS_MAX]:
        text = advice(session, client, name, may_be_folder=True)
        subject = "" if text.startswith(f"{name} ") else f"{name}: there is no such file; "
        output.say(output.printable(f"dws: error: {subject}{text}"))
    output.report_missing(names[_LOOKUPS_MAX:])
    return exits.NOT_FOUND if names else exits.OK


def nothing_found(session: Session, client: Client, prefixes: Sequence[str]) -> NotFound:
    text = f"no files found under {', '.join(prefixes)}; {advice(session, client, prefixes[0])}"
    return exits.ExplainedNotFound(output.printable(text))


def advice(session: Session, client: Client, name: str, *, may_be_folder: bool = False) -> str:
    """Return what to run instead of the current command, which has found nothing under `name`."""
    try:
        return _look_up_advice(session, client, name, may_be_folder)
    except DwsError as error:
        return f"could not look for similar names: {error}"  # This must not change the exit code.


def _look_up_advice(session: Session, client: Client, name: str, may_be_folder: bool) -> str:
    context = click.get_current_context()
    if name != "/" and name.endswith("/") and any(client.stat([name[:-1]])):
        return f"{name[:-1]} is a file, so leave out the final slash"
    site = released.deployed_site_of(client, name)
    if may_be_folder and site != f"{name}/" and is_folder(client, name):
        return _folder_text(session, name)
    if "\r" in name:
        return trees.STRAY_RETURN
    if site:
        return f"{site} is a deployed site; {_site_advice(session, site, name)}"
    if found := _WILDCARD.search(name):
        folder = name[: name.rindex("/", 0, found.start()) + 1]
        return f"dws does not expand wildcards; run `{_wildcard_command(session, name, folder)}`"
    if context.params.get("at") is not None or context.params.get("version"):
        return f"run `{command_text(session, 'history', name)}` to list the versions"
    for folder in reversed(sorted(folders_above(name.rstrip("/")), key=len)[:_LOOKUPS_MAX]):
        if is_folder(client, folder):
            return f"run `{command_text(session, 'ls', folder)}` to see what is stored"
    return f"to upload files, run `{command_text(session, 'put', 'PATH', '--to', '/FOLDER/')}`"


def _site_advice(session: Session, site: str, name: str) -> str:
    match click.get_current_context().command.name:
        case "get":
            return f"to download it, run `{command_text(session, 'releases', site, '--download', 'DIR')}`"
        case "rm" if site != "/" and name.rstrip("/") == site[:-1]:
            return f"to remove all of it, run `{command_text(session, 'rm', '-r', '--releases', site)}`"
        case "rm" | "mv":
            return f"change it with `{command_text(session, 'deploy', 'DIR', '--to', site)}`"
        case _:
            return f"to list its files, run `{command_text(session, 'releases', site, '--files')}`"


def _folder_text(session: Session, name: str) -> str:
    return f"{name} names a folder; add -r, as in `{_recursive_command(session, name)}`"


def _recursive_command(session: Session, folder: str) -> str:
    command = click.get_current_context().command.name or ""
    # Without -o, the folder's files would be mixed with those of the working directory.
    target = _target_option() or ["-o", folder.rstrip("/").rpartition("/")[2] or "."]
    options = [*target * (command == "get"), *_time_option(), *given_flags()]
    return command_text(session, command, "-r", folder, *options)


def _wildcard_command(session: Session, pattern: str, folder: str) -> str:
    context = click.get_current_context()
    command, listing = context.command.name or "", command_text(session, "ls", folder, *_time_option())
    move_target = context.params.get("target", "").rstrip("/") + "/"
    if pattern == f"{folder}*" and command == "mv":
        return command_text(session, "mv", folder, move_target, *sorted({"--merge", *given_flags()}))
    is_recursive = command == "ls" or context.params.get("recursive", False)
    # A download of single names would lose their folders.
    if is_recursive and (pattern == f"{folder}*" or command == "get"):
        return listing if command == "ls" else _recursive_command(session, folder)
    expression = re.sub(r"[.\[\\^$]", r"\\\g<0>", pattern).replace("*", "[^/]*").replace("?", "[^/]")
    if is_recursive:
        expression += ".*" if pattern.endswith("/") else r"\(/.*\)\{0,1\}"
    matches = f"{listing} | grep -x {shell_word(expression)}"
    if command == "ls":
        return matches
    if command == "mv":
        each = "-I {} " + command_text(session, "mv", "{}", move_target, *given_flags())
    else:
        each = command_text(session, command, *_target_option(), *_time_option())
    return rf"{matches} | tr '\n' '\0' | xargs -0r {each}"


def given_flags() -> list[str]:
    """Return the current command's flags, such as --dry-run, which a suggested command must repeat."""
    context = click.get_current_context()
    flags = (it.opts[-1] for it in context.command.params if context.params.get(it.name or "") is True)
    # A suggested command may affect more files than the user has agreed to.
    return [it for it in flags if it not in ("--recursive", "--yes")]


def _target_option() -> list[str]:
    directory = click.get_current_context().params.get("to")
    return ["-o", directory.rstrip("/") + "/"] if directory and directory != "-" else []


def _time_option() -> list[str]:
    at = click.get_current_context().params.get("at")
    return [] if at is None else ["--at", moment_text(at)]
