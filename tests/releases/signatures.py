"""Read the signatures of a release, and find the calls that today's code no longer accepts.

Run as a program in a release's source directory, this module prints the signatures of that release's
documented names as JSON. It imports the code instead of parsing it, so that it sees generated constructors.
"""

import inspect
import json
import re
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from inspect import Parameter
from pathlib import Path
from pkgutil import resolve_name

from msgspec import NODEFAULT

PACKAGES = ("dws", "loadgen", "patterns")
MESSAGES = "dws.protocol.messages"
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

#: The name and kind of each parameter, and whether it is required. None stands for a field or a property.
Parameters = list[tuple[str, int, bool]] | None


def is_ours(definition: object) -> bool:
    return str(getattr(definition, "__module__", "")).partition(".")[0] in PACKAGES


@cache
def parameters_of(function) -> Parameters:
    if fields := getattr(function, "__struct_fields__", ()):
        # msgspec would evaluate the annotations, and some of them exist only for type checkers.
        defaults = dict(zip(reversed(fields), reversed(function.__struct_defaults__), strict=False))
        kinds = dict.fromkeys(fields, Parameter.KEYWORD_ONLY)
        kinds |= dict.fromkeys(function.__match_args__, Parameter.POSITIONAL_OR_KEYWORD)
        return [(it, kinds[it], defaults.get(it, NODEFAULT) is NODEFAULT) for it in fields]
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:
        # A class with a built-in constructor, such as an exception, has no signature.
        return []
    return [(it.name, it.kind, it.default is it.empty and it.kind not in VARIADIC) for it in parameters]


def signature_of(name: str) -> Parameters:
    """Return what callers pass to `module:function`, `module:Class` or `module:Class.member`."""
    owner, member = owner_of(name), name.partition(":")[2].partition(".")[2]
    if not member:
        return parameters_of(owner) if callable(owner) else None
    if member in getattr(owner, "__dataclass_fields__", ()):
        return None
    value = getattr(owner, member)
    if not (callable(value) and inspect.isroutine(value)):
        return None
    takes_self = not isinstance(inspect.getattr_static(owner, member), staticmethod | classmethod)
    return parameters_of(value)[takes_self:]


def owner_of(name: str) -> object:
    """Return the object that `module:name` names, or the class of `module:Class.member`."""
    module, _, path = name.partition(":")
    return getattr(import_module(module), path.partition(".")[0])


def definitions(module: str) -> Iterator[str]:
    """Yield the names of the public functions and classes that a module defines."""
    for name, value in vars(import_module(module)).items():
        is_definition = inspect.isclass(value) or inspect.isroutine(value)
        if is_definition and not name.startswith("_") and getattr(value, "__module__", "") == module:
            yield f"{module}:{name}"


def with_members(name: str) -> list[str]:
    """Return a name and, for a class, the names of its public members, including the inherited ones."""
    owner = owner_of(name)
    members = {it for base in filter(is_ours, getattr(owner, "__mro__", ())) for it in vars(base)}
    members.update(getattr(owner, "__dataclass_fields__", ()))
    return [name, *(f"{name}.{it}" for it in sorted(members) if not it.startswith("_"))]


def modules_of(root: Path, package: str) -> list[str]:
    # Importing a __main__ module would run its program.
    files = (it.relative_to(root) for it in (root / package).rglob("*.py") if it.stem != "__main__")
    return sorted(".".join(it.with_suffix("").parts).removesuffix(".__init__") for it in files)


def returned_structures() -> list[str]:
    """Return the wire protocol's structures that client methods return, also inside other structures."""
    structures = {it.partition(":")[2]: owner_of(it) for it in definitions(MESSAGES)}
    methods = inspect.getmembers(owner_of("dws:AsyncClient"), inspect.isfunction)
    waiting = [it.__annotations__.get("return") for name, it in methods if not name.startswith("_")]
    found = set()
    while waiting:
        for name in structures.keys() & set(re.findall(r"\w+", str(waiting.pop()))) - found:
            found.add(name)
            waiting += structures[name].__annotations__.values()
    return [f"{MESSAGES}:{it}" for it in sorted(found)]


def listed_names(root: Path) -> list[str]:
    """Return the names that the table in public-api.md promises."""
    rows = re.findall(r"^\|.*", (root / "docs/reference/public-api.md").read_text("utf-8"), re.MULTILINE)
    patterns = (it for it in modules_of(root, "patterns") if not re.match(r"patterns\.(demos|bench)", it))
    names = returned_structures()
    for path in ["dws.errors", *patterns, *re.findall(r"`((?:dws|loadgen)\.[\w.]+)`", "".join(rows))]:
        if not inspect.ismodule(resolve_name(path)):
            names.append(":".join(path.rsplit(".", 1)))
        elif path != MESSAGES:
            names += definitions(path)
    return names


def shown_names(root: Path) -> list[str]:
    """Return the names that the examples in the user docs import."""
    folders = (f"docs/{it}/*.md" for it in ("start", "guides", "operations", "reference"))
    files = [it for pattern in (*folders, "README.md", "patterns/README.md") for it in root.glob(pattern)]
    statement = rf"^\s*from ((?:{'|'.join(PACKAGES)})[\w.]*) import (\w+(?:, \w+)*)"
    imports = (it for file in files for it in re.findall(statement, file.read_text("utf-8"), re.MULTILINE))
    return [f"{module}:{name}" for module, names in imports for name in names.split(", ")]


def differences(old: Parameters, new: Parameters) -> list[str]:
    """Return the reasons why a call that suits `old` may fail, or mean something else, with `new`."""
    if old is None or new is None:
        return [] if old is new else ["changed between attribute and method"]
    found, required = [], set()
    kinds = {kind for _, kind, _ in new}
    positions = [name for name, kind, _ in new if kind in POSITIONAL]
    keywords = {name for name, kind, _ in new if kind in NAMED}
    for index, (name, kind, is_required) in enumerate(old):
        at_index = positions[index] if index < len(positions) else None
        if is_required:
            required.add(at_index if kind == Parameter.POSITIONAL_ONLY else name)
        if kind in VARIADIC:
            if kind not in kinds:
                found.append(f"lost *{name}")
        elif kind in NAMED and name not in keywords and Parameter.VAR_KEYWORD not in kinds:
            found.append(f"lost {name}")
        elif kind in POSITIONAL:
            if (kind in NAMED and at_index != name) if at_index else Parameter.VAR_POSITIONAL not in kinds:
                found.append(f"moved {name}")
    return found + [f"requires {it}" for it, _, is_required in new if is_required and it not in required]


if __name__ == "__main__":
    sys.path.insert(0, "")
    names = [*listed_names(Path()), *shown_names(Path())]
    print(json.dumps({it: signature_of(it) for name in names for it in with_members(name)}))
