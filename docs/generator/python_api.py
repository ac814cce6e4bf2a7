"""Generates the reference of the public Python API, as instructions for Sphinx's autodoc."""

from importlib import import_module

#: Members that are inherited from these classes are not shown.
_FOREIGN_BASES = "object, BaseException, OSError, Struct, Enum, int, str, tuple, dict"


def _page(package: str) -> str:
    module = import_module(package)
    title = f"The {package} package"
    lines = [title, "=" * len(title), "", f".. py:module:: {package}", ""]
    for name in module.__all__:
        if isinstance(getattr(module, name), type):
            lines += [f".. autoclass:: {name}", "   :members:", "   :undoc-members:"]
            lines += [f"   :inherited-members: {_FOREIGN_BASES}", ""]
        else:
            lines += [f".. autofunction:: {name}", ""]
    return "\n".join(lines)


def api_pages() -> dict[str, str]:
    return {
        f"reference/python-{name.replace('.', '-')}.rst": _page(name) for name in ("dws", "patterns.easy")
    }
