"""The entry point of an app worker process: loads a WSGI or ASGI app and serves it as a cluster node.

Any problem with the app's name or module raises a ConfigError that states the cause. A failed import also
logs the traceback, starting at the app's own code.
"""

import ast
import importlib
import inspect
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import closing
from types import ModuleType, TracebackType
from typing import Any, Final, NamedTuple

import msgspec

from dws.apps.asgi import Asgi
from dws.apps.cluster import client, set_host_cluster
from dws.apps.groups import GroupEditor
from dws.apps.node import STUCK, AppNode, AppNodeSettings
from dws.apps.running import Executor, Tasks, Threads
from dws.apps.wsgi import Wsgi
from dws.auth.keyring import keyring_of
from dws.errors import BadName, BadRequest, ConfigError, DwsError, OverBound, Refused
from dws.runtime import collector
from patterns.address import Address

_log = logging.getLogger("dws.app")

#: The default numbers of concurrent requests, for WSGI and for ASGI.
THREADS: Final = 8
TASKS: Final = 256
_JOIN_RETRY_S: Final = 2.0

_EXAMPLE: Final = "expected MODULE:NAME, such as shop:app"
#: The attribute names that are tried if the target names only a module.
_DEFAULT_NAMES: Final = ("app", "application")


class LoadedApp(NamedTuple):
    call: Callable[..., Any]
    is_asgi: bool


def run_worker(settings: AppNodeSettings, host_address: Callable[[], str]) -> int:
    """Serve requests until stopped, and return the exit code. Raises ConfigError if the app cannot start.

    The worker moves to each new address that `host_address` returns.
    """
    set_host_cluster(settings.balancer, keyring_of(settings.keys), settings.place)
    collector.resume()
    loaded = load(settings.app)
    room = settings.room or (TASKS if loaded.is_asgi else THREADS)
    settings = msgspec.structs.replace(settings, room=room)
    with closing(AppNode(settings, host_address)) as node:
        code = _run(node, loaded, settings)
    if code == STUCK:
        # Exit immediately, without waiting for the stuck app.
        logging.shutdown()
        os._exit(code)
    return code


def _run(node: AppNode, loaded: LoadedApp, settings: AppNodeSettings) -> int:
    address = Address.parse(node.endpoint)
    server = address.host, address.port
    if not loaded.is_asgi:
        wsgi = Wsgi(loaded.call, settings.name, server, settings.room)
        return _serve(node, Threads(wsgi.handle, settings.room), settings)
    loop = Asgi(loaded.call, settings.name, server, settings.room)
    loop.start()
    try:
        code = _serve(node, Tasks(loop), settings)
    except ConfigError:
        loop.stop()
        raise
    if code != STUCK:
        loop.stop()
    return code


def _serve(node: AppNode, executor: Executor, settings: AppNodeSettings) -> int:
    # A new group takes accounts from the others, so it is added only once its app has started.
    while settings.group and not node.groups:
        try:
            editor = GroupEditor(client(), settings.prefix)
            node.groups = editor.join(settings.group, settings.hash_by).groups
            text = "%s is in the group %s; the accounts of %s belong to %s"
            _log.info(text, settings.name, settings.group, settings.prefix, ", ".join(node.groups))
        except (Refused, BadName, BadRequest, OverBound) as error:
            raise ConfigError(f"cannot join the group {settings.group}: {error}") from None
        except DwsError as error:
            _log.warning("%s is waiting to join the group %s: %s", settings.name, settings.group, error)
            time.sleep(_JOIN_RETRY_S)
    return node.run(executor)


def load(target: str) -> LoadedApp:
    """Load `module:name`, `module:factory()`, or a module that defines `app` or `application`. The module may
    also be given as a file path. The current directory is searched first."""
    source, _, expression = target.strip().partition(":")
    name = _module_name(source, target)
    module = _import(name)
    if expression.strip():
        found, label = _evaluate(module, expression.strip(), target)
    else:
        found, label = _default_app(module), name
    return _classify(found, label)


def _module_name(source: str, target: str) -> str:
    name = source.strip()
    if name.endswith(".py") or os.sep in name:
        path = os.path.relpath(name.removesuffix(".py"))
        if path.startswith(os.pardir):
            raise ConfigError(
                f"{target}: {source} is outside the current directory: run dws from the app's directory"
            )
        name = path.replace(os.sep, ".")
    if not all(part.isidentifier() for part in name.split(".")):
        raise ConfigError(f"invalid app {target!r}: {_EXAMPLE}")
    return name


def _import(name: str) -> ModuleType:
    here = os.getcwd()
    sys.path[:] = [here, *(path for path in sys.path if path not in ("", here))]
    # A module that was just written may be missing from the import system's caches.
    importlib.invalidate_caches()
    try:
        return importlib.import_module(name)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # including SystemExit, e.g. from a script that parses arguments
        missing = error.name if isinstance(error, ModuleNotFoundError) else None
        if missing and (name == missing or name.startswith(missing + ".")):
            raise ConfigError(f"no module named {missing} (searched {here} first)") from None
        _log.error(
            "%s cannot be imported", name, exc_info=(type(error), error, _app_traceback(error.__traceback__))
        )
        last_line = traceback.format_exception_only(error)[-1].strip()
        hint = f" (not installed for {sys.executable})" if missing else ""
        raise ConfigError(f"{name} cannot be imported: {last_line}{hint}") from None


def _app_traceback(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback without its leading frames from this module and the import system."""
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if file not in (__file__, importlib.__file__) and not file.startswith("<frozen importlib"):
            break
        trace = trace.tb_next
    return trace


def _evaluate(module: ModuleType, expression: str, target: str) -> tuple[Any, str]:
    """Evaluate `app` or `create_app()` in `module`. Return the result and its name for error messages."""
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
            f"invalid app {target!r}: {_EXAMPLE}, or shop:create_app() with only literal arguments"
        ) from None
    found: Any = module
    for part in path:
        found = _attribute(found, part, module)
    label = f"{module.__name__}:{expression}"
    if call is None:
        return found, label
    if not callable(found):
        raise ConfigError(f"{label}: {'.'.join(path)} is {_describe(found)}, which cannot be called")
    try:
        return found(*arguments, **named), label
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        _log.error("%s failed", label, exc_info=(type(error), error, _app_traceback(error.__traceback__)))
        raise ConfigError(f"{label} failed: {traceback.format_exception_only(error)[-1].strip()}") from None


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
        raise ConfigError(f"{_module_text(module)} has no member {name}{_suggestion(owner, name)}") from None


def _default_app(module: ModuleType) -> Any:
    for name in _DEFAULT_NAMES:
        if hasattr(module, name):
            return getattr(module, name)
    raise ConfigError(
        f"{_module_text(module)} defines neither {' nor '.join(_DEFAULT_NAMES)}: specify the app "
        f"as {module.__name__}:NAME"
    )


def _module_text(module: ModuleType) -> str:
    """Describe a module with its file path, because another module of that name may shadow the app."""
    file = getattr(module, "__file__", None)
    return f"module {module.__name__} ({file})" if file else f"module {module.__name__}"


def _suggestion(owner: Any, name: str) -> str:
    import difflib

    names = [each for each in dir(owner) if not each.startswith("_") and callable(getattr(owner, each, None))]
    close = difflib.get_close_matches(name, names, n=1)
    return f": did you mean {close[0]}?" if close else ""


def _classify(found: Any, label: str) -> LoadedApp:
    if not callable(found):
        raise ConfigError(f"{label} is {_describe(found)}, not an app: expected a WSGI or ASGI callable")
    if inspect.isclass(found):
        if inspect.iscoroutinefunction(found.__call__):
            if _takes(found.__call__, 4):  # including self
                raise ConfigError(f"{label} is a class: use an instance, such as app = {found.__name__}()")
            raise ConfigError(_asgi_2(label))
        # Its instances are either awaitable (ASGI) or iterate over the response body (PEP 3333).
        return LoadedApp(found, hasattr(found, "__await__"))
    is_coroutine = inspect.iscoroutinefunction(found) or inspect.iscoroutinefunction(
        getattr(found, "__call__", None)  # noqa: B004 - the method itself is wanted
    )
    if is_coroutine or (not _takes(found, 2) and _takes(found, 3)):
        if not _takes(found, 3):
            raise ConfigError(f"{label} is not an ASGI app: it cannot be called with scope, receive and send")
        return LoadedApp(found, True)
    if _takes(found, 2):
        return LoadedApp(found, False)
    if _takes(found, 0):
        raise ConfigError(f"{label} takes no arguments: if it is an app factory, use {label}()")
    if _takes(found, 1):
        raise ConfigError(_asgi_2(label))
    raise ConfigError(f"{label} is not a WSGI app: it cannot be called with environ and start_response")


def _asgi_2(label: str) -> str:
    return f"{label} looks like an ASGI 2 app, but ASGI 3 is required: async def app(scope, receive, send)"


def _takes(call: Any, count: int) -> bool:
    """Return True if `call` accepts `count` positional arguments, or if its signature is unknown."""
    try:
        signature = inspect.signature(call)
    except (TypeError, ValueError):
        return True  # for example, a function written in C
    try:
        signature.bind(*range(count))
    except TypeError:
        return False
    return True


def _describe(value: Any) -> str:
    if isinstance(value, ModuleType):
        return f"the module {value.__name__}"
    return "None" if value is None else f"of type {type(value).__name__}"
