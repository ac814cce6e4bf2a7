"""An app, found by the name that its author types.

What lives here: from `module:name` to a callable, and which of the two protocols it speaks. What must not:
how it is called (wsgi.py, asgi.py).

Guarantees
  - Whatever is wrong with the name, or with the app's module, is a ConfigError that names the cause.
  - An import that fails shows the app's own traceback, from its own first line on.
"""

import ast
import importlib
import inspect
import logging
import os
import sys
import traceback
from collections.abc import Callable
from types import ModuleType, TracebackType
from typing import Any, Final, NamedTuple

from dws.errors import ConfigError

_log = logging.getLogger("dws.app")

_EXAMPLE: Final = "wanted MODULE:NAME, such as shop:app"
#: What a module's app is called if nothing is said.
_USUAL_NAMES: Final = ("app", "application")


class App(NamedTuple):
    call: Callable[..., Any]
    is_asgi: bool


def load(target: str) -> App:
    """The app that `target` names: module:name, module:factory(), or a module alone, which has an `app` or
    `application`. A path to the module's file does as well. The current directory is looked in first."""
    source, _, expression = target.strip().partition(":")
    name = _module_name(source, target)
    module = _imported(name)
    if expression.strip():
        found, shown = _evaluated(module, expression.strip(), target)
    else:
        found, shown = _usual(module), name
    return _judged(found, shown)


def _module_name(source: str, target: str) -> str:
    name = source.strip()
    if name.endswith(".py") or os.sep in name:
        path = os.path.relpath(name.removesuffix(".py"))
        if path.startswith(os.pardir):
            raise ConfigError(
                f"{target}: {source} is not below the current directory: start it from where it is"
            )
        name = path.replace(os.sep, ".")
    if not all(part.isidentifier() for part in name.split(".")):
        raise ConfigError(f"{target!r} names no app: {_EXAMPLE}")
    return name


def _imported(name: str) -> ModuleType:
    here = os.getcwd()
    sys.path[:] = [here, *(path for path in sys.path if path not in ("", here))]
    # A module that was written a moment ago may be missing from what the import system remembers.
    importlib.invalidate_caches()
    try:
        return importlib.import_module(name)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # SystemExit too: a script that parses arguments, say
        missing = error.name if isinstance(error, ModuleNotFoundError) else None
        if missing and (name == missing or name.startswith(missing + ".")):
            raise ConfigError(f"there is no module {missing} (looked in {here} first)") from None
        _log.error(
            "%s cannot be imported", name, exc_info=(type(error), error, _own_part(error.__traceback__))
        )
        last_line = traceback.format_exception_only(error)[-1].strip()
        hint = f" (not installed for {sys.executable})" if missing else ""
        raise ConfigError(f"{name} cannot be imported: {last_line}{hint}") from None


def _own_part(trace: TracebackType | None) -> TracebackType | None:
    """Without the frames of this module and of the import system, with which it begins."""
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if file not in (__file__, importlib.__file__) and not file.startswith("<frozen importlib"):
            break
        trace = trace.tb_next
    return trace


def _evaluated(module: ModuleType, expression: str, target: str) -> tuple[Any, str]:
    """What a name in the module stands for, or what it returns if it is called there; and how to show it."""
    try:
        tree = ast.parse(expression, mode="eval").body
        call = tree if isinstance(tree, ast.Call) else None
        path = _dotted(call.func if call else tree)
        arguments = [ast.literal_eval(each) for each in call.args] if call else []
        named = {each.arg or "": ast.literal_eval(each.value) for each in call.keywords} if call else {}
        if "" in named:
            raise ValueError("** in a call")
    except (SyntaxError, ValueError):
        raise ConfigError(
            f"{target!r} names no app: {_EXAMPLE}, or shop:create_app() with plain values as arguments"
        ) from None
    found: Any = module
    for part in path:
        found = _attribute(found, part, module)
    shown = f"{module.__name__}:{expression}"
    if call is None:
        return found, shown
    if not callable(found):
        raise ConfigError(f"{shown}: {'.'.join(path)} is {_described(found)}, which cannot be called")
    try:
        return found(*arguments, **named), shown
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        _log.error("%s failed", shown, exc_info=(type(error), error, _own_part(error.__traceback__)))
        raise ConfigError(f"{shown} failed: {traceback.format_exception_only(error)[-1].strip()}") from None


def _dotted(node: ast.expr) -> list[str]:
    if isinstance(node, ast.Attribute):
        return [*_dotted(node.value), node.attr]
    if isinstance(node, ast.Name):
        return [node.id]
    raise ValueError("not a name")


def _attribute(owner: Any, name: str, module: ModuleType) -> Any:
    try:
        return getattr(owner, name)
    except AttributeError:
        raise ConfigError(f"{_module_text(module)} has no {name}{_meant(owner, name)}") from None


def _usual(module: ModuleType) -> Any:
    for name in _USUAL_NAMES:
        if hasattr(module, name):
            return getattr(module, name)
    raise ConfigError(
        f"{_module_text(module)} has no {' and no '.join(_USUAL_NAMES)}: say which one is the app, "
        f"as in {module.__name__}:NAME"
    )


def _module_text(module: ModuleType) -> str:
    """Its file too: another module of the same name may have come first."""
    file = getattr(module, "__file__", None)
    return f"module {module.__name__} ({file})" if file else f"module {module.__name__}"


def _meant(owner: Any, name: str) -> str:
    import difflib

    names = [each for each in dir(owner) if not each.startswith("_") and callable(getattr(owner, each, None))]
    close = difflib.get_close_matches(name, names, n=1)
    return f": did you mean {close[0]}?" if close else ""


def _judged(found: Any, shown: str) -> App:
    if not callable(found):
        raise ConfigError(f"{shown} is {_described(found)}, not an app: that is a callable (WSGI or ASGI)")
    if inspect.isclass(found):
        if inspect.iscoroutinefunction(found.__call__):
            if _takes(found.__call__, 4):  # self too
                raise ConfigError(f"{shown} is a class: name an object of it, app = {found.__name__}(), say")
            raise ConfigError(_asgi_2(shown))
        # Its objects are awaited, or are the parts of an answer, as PEP 3333 has it.
        return App(found, hasattr(found, "__await__"))
    is_coroutine = inspect.iscoroutinefunction(found) or inspect.iscoroutinefunction(
        getattr(found, "__call__", None)  # noqa: B004 - the method itself is wanted
    )
    if is_coroutine or (not _takes(found, 2) and _takes(found, 3)):
        if not _takes(found, 3):
            raise ConfigError(f"{shown} is no ASGI app: it cannot be called with scope, receive and send")
        return App(found, True)
    if _takes(found, 2):
        return App(found, False)
    if _takes(found, 0):
        raise ConfigError(f"{shown} takes no arguments: if it makes the app, say {shown}()")
    if _takes(found, 1):
        raise ConfigError(_asgi_2(shown))
    raise ConfigError(f"{shown} is no app: it cannot be called with environ and start_response")


def _asgi_2(shown: str) -> str:
    return f"{shown} is an app of ASGI 2, or none: ASGI 3 is wanted, async def app(scope, receive, send)"


def _takes(call: Any, count: int) -> bool:
    """Whether it can be called with so many arguments, as far as can be told."""
    try:
        signature = inspect.signature(call)
    except (TypeError, ValueError):
        return True  # written in C, say
    try:
        signature.bind(*range(count))
    except TypeError:
        return False
    return True


def _described(value: Any) -> str:
    if isinstance(value, ModuleType):
        return f"the module {value.__name__}"
    return "None" if value is None else f"of type {type(value).__name__}"
