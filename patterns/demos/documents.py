"""Generates the pattern diagrams and the tables in patterns/README.md from the source code.

`python -m patterns diagrams` prints each pattern's guarantees and diagrams. With `--write` it updates the
README instead, and a test checks that the README is current.
"""

import importlib
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Final

from patterns.demos.index import PATTERNS, Pattern
from patterns.demos.stories import STORIES

ROOT: Final = Path(__file__).resolve().parents[2]
README: Final = ROOT / "patterns" / "README.md"
TABLE_BEGINS: Final = "<!-- generated from demos/index.py by `python -m patterns diagrams --write` -->\n"
TABLE_ENDS: Final = "<!-- end of generated section -->\n"

_OPENING: Final = """\
# Pattern contracts and diagrams

The contracts are the module docstrings, and the state diagrams are generated from the transition tables. Each
sequence diagram records a run of the real state machines in virtual time (`patterns/demos/stories.py`).
"""


def document() -> str:
    """Return a Markdown document with the guarantees and diagrams of all messaging patterns."""
    return "\n".join([_OPENING, *(part for pattern in PATTERNS for part in _section(pattern))])


def readme() -> str:
    """Return the text of patterns/README.md with its tables regenerated."""
    before, _, rest = README.read_text("utf-8").partition(TABLE_BEGINS)
    after = rest.partition(TABLE_ENDS)[2]
    return f"{before}{TABLE_BEGINS}{table()}{TABLE_ENDS}{after}"


def table() -> str:
    rows = [
        "| pattern | guarantee | source | sockets | tests | demo |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for each in PATTERNS:
        demo = f"`python -m patterns demo {each.name}`"
        rows.append(
            f"| {each.name} | {each.guarantee} | {_files(each.machine)} | {each.sockets} | "
            f"{_files(each.tests)} | {demo} |"
        )
    rows += ["", "| pattern | based on (zguide) | improvement |", "| --- | --- | --- |"]
    rows += [f"| {each.name} | {each.ancestor} | {each.better} |" for each in PATTERNS]
    return "\n".join([*rows, ""])


def main(write: bool) -> int:
    """Print the diagrams, or update the README if `write` is set. Return the exit status."""
    if not write:
        print(document(), end="")
        return 0
    if not README.is_file():
        print(
            f"python -m patterns diagrams: --write requires a source checkout, and {ROOT} is not one; "
            "omit --write to print the diagrams",
            file=sys.stderr,
        )
        return 1
    if (text := readme()) != README.read_text("utf-8"):
        README.write_text(text, "utf-8")
        print(f"wrote {README.relative_to(ROOT)}")
    return 0


def _section(pattern: Pattern) -> Iterator[str]:
    yield f"## {pattern.name}\n"
    yield f"Guarantee: {pattern.guarantee}. Demo: `python -m patterns demo {pattern.name} --fault`.\n"
    for path in pattern.machine.split():
        yield f"### `{path}`\n"
        module = importlib.import_module(path.removesuffix(".py").replace("/", "."))
        yield f"```text\n{(module.__doc__ or '').strip()}\n```\n"
        for name, drawn in _state_diagrams(module):
            yield f"`{name}`:\n\n```mermaid\n{drawn}\n```\n"
    story = STORIES[pattern.name]
    yield f"{(story.__doc__ or '').strip()}\n\n```mermaid\n{story().mermaid()}\n```\n"


def _state_diagrams(module: ModuleType) -> Iterator[tuple[str, str]]:
    """Yield (name, state diagram) for each transition table in the module, in source order."""
    for name, value in vars(module).items():
        if name.endswith("TRANSITIONS") and isinstance(value, dict):
            yield name, states(value)


def states(table: Mapping[tuple[str, str], str | None]) -> str:
    """Return a Mermaid diagram of a (state, event) → next state table. None is drawn as the final state."""
    names = list(dict.fromkeys([*(state for state, _ in table), *filter(None, table.values())]))
    lines = ["stateDiagram-v2"]
    lines += [f'    state "{name}" as {_identifier(name)}' for name in names if name != _identifier(name)]
    # The table's first state is the initial state.
    lines.append(f"    [*] --> {_identifier(names[0])}")
    edges: dict[tuple[str, str], list[str]] = {}
    for (state, event), after in table.items():
        target = "[*]" if after is None else _identifier(after)
        edges.setdefault((_identifier(state), target), []).append(event)
    lines += [f"    {source} --> {target}: {', '.join(events)}" for (source, target), events in edges.items()]
    sources = {state for state, _ in table}
    lines += [f"    {_identifier(name)} --> [*]" for name in names if name not in sources]
    return "\n".join(lines)


def _identifier(name: str) -> str:
    return name.replace(" ", "_").replace("-", "_")


def _files(paths: str) -> str:
    """Format space-separated paths as Markdown links relative to patterns/README.md."""
    return "<br>".join(f"[{path}](../{path})" for path in paths.split())
