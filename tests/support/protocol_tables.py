"""Fills the protocol reference's tables from messages.py: `python tests/support/protocol_tables.py`.

The first cell of a row names a message, a structure or a type; the rest of the page is left as it is.
Annotations are read from the source, because aliases such as Version and Count are one object at run time.
"""

import ast
import builtins
import inspect
import re
from collections.abc import Collection
from pathlib import Path

import msgspec

from dws.protocol import messages

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference/protocol.md"
#: Messages by their tags, structures by their names.
STRUCTS = {
    kind.__struct_config__.tag or name: kind
    for name, kind in vars(messages).items()
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind.__module__ == messages.__name__
    if not name.startswith("_")
}

_TABLE = re.compile(r"^\| \w+ \| definition \|.*\n(?:\|.*\n)+", re.M)
_ROW = re.compile(r"^\| `([\w-]+)` \|[^|]*\|", re.M)
_SOURCE = ast.parse(inspect.getsource(messages)).body
_CLASSES = {node.name: node for node in _SOURCE if isinstance(node, ast.ClassDef)}
_ALIASES = {ast.unparse(node.targets[0]): node.value for node in _SOURCE if isinstance(node, ast.Assign)}
_TAGS = {kind.__name__: tag for tag, kind in STRUCTS.items()}


def defined(page: str) -> list[str]:
    """The names that have a row."""
    return [name for table in _TABLE.findall(page) for name in _ROW.findall(table)]


def filled(page: str) -> str:
    known = defined(page)

    def row(match: re.Match[str]) -> str:
        name = match[1]
        definition = _fields(STRUCTS[name], known) if name in STRUCTS else _type(_ALIASES[name], known)
        return f"| `{name}` | {definition} |"

    return _TABLE.sub(lambda table: _ROW.sub(row, table[0]), page)


def _fields(kind: type[msgspec.Struct], known: Collection[str]) -> str:
    body = [node for it in kind.__mro__ if it.__name__ in _CLASSES for node in _CLASSES[it.__name__].body]
    types = {ast.unparse(node.target): node.annotation for node in body if isinstance(node, ast.AnnAssign)}
    fields = msgspec.structs.fields(kind)
    return ", ".join(f"`{f.name}` {_type(types[f.name], known)}{_default(f)}" for f in fields) or "no fields"


def _default(field: msgspec.structs.FieldInfo) -> str:
    if field.required:
        return ""
    if field.default is msgspec.NODEFAULT or isinstance(field.default, msgspec.Struct):
        return " = []"  # an empty list, or a structure with all fields left off
    return " = nil" if field.default is None else f" = {msgspec.json.encode(field.default).decode()}"


def _type(node: ast.expr, known: Collection[str]) -> str:
    """An annotation in the page's notation. Aliases without a row of their own are spelled out."""
    match node:
        case ast.Constant(None):
            return "nil"
        case ast.Constant(str(quoted)):
            return _type(ast.parse(quoted, mode="eval").body, known)
        case ast.Name(name):
            if name in _ALIASES and name not in known:
                return _type(_ALIASES[name], known)
            return _TAGS.get(name, name)
        case ast.BinOp(left, ast.BitOr(), right):
            return f"{_type(left, known)} or {_type(right, known)}"
        case ast.Subscript(ast.Name("list"), item) | ast.Subscript(
            ast.Name("tuple"), ast.Tuple([item, ast.Constant(value=builtins.Ellipsis)])
        ):
            return f"[{_type(item, known)}]"
        case ast.Subscript(ast.Name("tuple"), ast.Tuple(items)):
            return f"({', '.join(_type(item, known) for item in items)})"
        case ast.Subscript(ast.Name("dict"), ast.Tuple([key, value])):
            return f"map of {_type(key, known)} to {_type(value, known)}"
        case ast.Subscript(ast.Name("Annotated"), ast.Tuple([base, meta])):
            return f"{_type(base, known)} {_bounds(eval(ast.unparse(meta), vars(messages)))}"
    raise ValueError(f"the page has no notation for {ast.unparse(node)}")


def _bounds(meta: msgspec.Meta) -> str:
    if meta.max_length is not None:
        low, high = meta.min_length or 0, meta.max_length
    else:
        low, high = meta.ge, meta.le if meta.lt is None else meta.lt - 1
    if high is None:
        return f"≥ {low:,}"
    return f"{low:,}" if low == high else f"{low:,}…{high:,}"


if __name__ == "__main__":
    PAGE.write_text(filled(PAGE.read_text("utf-8")), "utf-8")
