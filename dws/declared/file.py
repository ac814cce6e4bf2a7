"""Parses and prints the text of a file. An error names the line, the key and the likely fix."""

import re
import tomllib
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import reduce
from operator import getitem
from typing import Any, Final, NamedTuple

from msgspec import Struct

from dws.config.tables import BadValue, Place, Table, blaming, converted, toml_key, toml_value, values_of
from dws.declared.sections import SECRET_ENV, SECTIONS, Section
from dws.errors import ConfigError
from dws.primitives.pasted import checked_text
from dws.protocol.limits import CONFIG_MAX_PAGES
from dws.tenancy.validation import NO_VARIABLES, VARIABLE

FILE_MAX_BYTES: Final = 4 << 20
#: Finding a line parses the file some dozen times, so the errors in a larger file name only the key.
_SEARCHED_MAX_CHARS: Final = 128 << 10
#: The name must fit into the metadata of every record.
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,39}")
_NAME_RULE: Final = "up to 40 letters, digits and the characters . _ -"
#: The likely fix for a line that is not TOML.
_SYNTAX_ADVICE: Final = {
    "[\u201c\u201d\u2018\u2019]": 'use plain quotes (")',
    "[\xa0\u200b\ufeff]": "remove the invisible character from this line",
    r"^[^}]*\{[^}]*$": "a table in braces must end on the same line",
    r"=\s*(?!true|false)[\w/*]": "put text into quotes",
    r"^\s*\[[^\"]*[*/]": 'put the name into quotes, as in [domains."*.example.org"]',
}


class Entry(NamedTuple):
    """One table of a file, with its values by field name. `keys` are as the file spells them."""

    section: Section[Any]
    name: str
    values: Table
    place: Place
    keys: frozenset[str]


class File(NamedTuple):
    """A file whose keys and types are valid. `source` is its path, for messages.

    `error_pages` has the content of the files that it names, once they are read.
    """

    source: str
    text: str
    name: str = ""
    entries: tuple[Entry, ...] = ()
    error_pages: Mapping[str, bytes] = {}

    @contextmanager
    def locating(self) -> Iterator[None]:
        """Turn a BadValue into a ConfigError that has its line and key."""
        try:
            yield
        except BadValue as error:
            steps = (f"[{it + 1}]" if isinstance(it, int) else f".{toml_key(it[:300])}" for it in error.place)
            where = (self.source + self._line_text(error.place), "".join(steps)[1:])
            raise ConfigError(": ".join(filter(None, (*where, str(error))))) from None

    def _line_text(self, place: Place) -> str:
        """Name the first line by whose end the file has a value, or else the table that lacks the value."""
        lines = self.text.split("\n")
        for each in (place, place[:-1]) if len(self.text) <= _SEARCHED_MAX_CHARS else ():
            if each and _has(lines, each):
                return f", line {bisect_left(range(len(lines)), True, key=lambda it: _has(lines[:it], each))}"
        return ""


def _has(lines: list[str], place: Place) -> bool:
    """Return True if the first lines of a file have a value at a place. They may end within a value."""
    for closing in ("", "\n]", "\n]}]", *(it * 3 + rest for it in "\"'" for rest in ("", "}]"))):
        with suppress(tomllib.TOMLDecodeError):
            document: Any = tomllib.loads("\n".join(lines) + closing)
            with suppress(LookupError, TypeError):
                return reduce(getitem, place, document) is not None
            return False
    return True


def read_file(data: bytes, source: str) -> File:
    """Parse a file, and check its keys and their types. Raises ConfigError."""
    if len(data) > FILE_MAX_BYTES:
        raise ConfigError(f"{source} is too large (limit: 4 MiB); split it into files with different names")
    try:
        file = File(source, checked_text(data, source))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    try:
        document = tomllib.loads(file.text)
    except (ValueError, RecursionError) as error:
        advice = _syntax_advice(file.text, str(error))
        raise ConfigError(f"{source} is not valid TOML: {error}{advice}") from None
    with file.locating():
        values_of(Struct, document, dict.fromkeys(["name", *SECTIONS], Any))
        if not (isinstance(name := document.get("name"), str) and _NAME.fullmatch(name)):
            raise BadValue(f'the file must start with a name of {_NAME_RULE}, as in name = "main"', "name")
        tables = (document.get(key) for key, it in SECTIONS.items() if it.key != "backup")
        if (count := sum(len(it) for it in tables if isinstance(it, dict | list))) > CONFIG_MAX_PAGES:
            raise BadValue(f"the file has {count:,} tables, but a cluster holds at most {CONFIG_MAX_PAGES:,}")
        entries = (it for key in SECTIONS if key in document for it in _entries(SECTIONS[key], document[key]))
        return file._replace(name=name, entries=tuple(entries))


def _syntax_advice(text: str, error: str) -> str:
    found = re.search(r"at line (\d+)", error)
    line = text.split("\n")[int(found[1]) - 1] if found and "overwrite" not in error else ""
    return next((f"; {fix}" for pattern, fix in _SYNTAX_ADVICE.items() if re.search(pattern, line[:500])), "")


def _entries(section: Section[Any], given: Any) -> Iterator[Entry]:
    key, is_list = section.key, section.key == "passwords"
    if not isinstance(given, list if is_list else dict):
        raise BadValue(f"start each table with {_heading(section, 'NAME')}", key)
    items = enumerate(given) if isinstance(given, list) else given.items()
    tables: dict[Place, Any] = {(key, name): it for name, it in items}
    for place, table in tables.items() if is_list or section.is_named else [((key,), given)]:
        with blaming(*place):
            if section.is_named and isinstance(table, dict) and (rest := _rest_of_name(table)):
                raise BadValue(f'a name with dots needs quotes; write [{key}."{place[1]}{rest}"]')
            if found := VARIABLE.search(str(place[-1])):
                raise BadValue(f"{found[0]!r} {NO_VARIABLES}")
            for name, value in converted(table, dict).items():
                # Rules have their own checks, and the error does not quote a value, which may be a secret.
                if not re.fullmatch("rules|hash|.*_env", name) and VARIABLE.search(str(value)):
                    raise BadValue(f"a variable {NO_VARIABLES}", name)
            values = values_of(section.record_type, table, section.extras)
            if not all(re.fullmatch(r"[A-Za-z_]\w{0,99}", it) for it in section.variables(values).values()):
                place_of_key = [SECRET_ENV] if SECRET_ENV in values else []
                raise BadValue("give the name of an environment variable, without $", *place_of_key)
        yield Entry(section, str(place[-1]), values, place, frozenset(table))


def _rest_of_name(table: Table, depth: int = 8) -> str:
    """Return ".example.org" for the tables that TOML makes of `[domains.shop.example.org]`."""
    for key, value in table.items():
        if isinstance(value, dict) and depth and not re.search("_|^(rules|lifecycle|cors|tags)$", key):
            return f".{key}{_rest_of_name(value, depth - 1)}"
    return ""


def _heading(section: Section[Any], name: str) -> str:
    if section.is_named:
        return f"[{section.key}.{toml_key(name)}]"
    return "[[passwords]]" if section.key == "passwords" else f"[{section.key}]"


def file_text(name: str, tables: Iterable[tuple[Section[Any], str, Table]]) -> str:
    """Return the text of a file with these tables, each with its section and name."""
    if not _NAME.fullmatch(name):
        raise ConfigError(f"invalid name {name[:80]!r}: use {_NAME_RULE}")
    lines = [f"name = {toml_value(name)}"]
    for section, title, table in tables:
        lines += ["", _heading(section, title)]
        for key, value in table.items():
            if isinstance(value, list) and value and isinstance(value[0], dict):
                lines += [f"{key} = [", *(f"  {toml_value(it)}," for it in value), "]"]
            else:
                lines.append(f"{key} = {toml_value(value)}")
    return "\n".join(lines) + "\n"
