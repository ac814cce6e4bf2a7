"""Names of apps: what is found by them, and what people are told when nothing is."""

import logging
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dws.apps.worker import load
from dws.errors import ConfigError

SHOP = """
import functools

def app(environ, start_response):
    return []

async def web(scope, receive, send):
    pass

class Web:
    async def __call__(self, scope, receive, send):
        pass

class Shop:
    def __call__(self, environ, start_response):
        return []

class Parts:
    def __init__(self, environ, start_response):
        pass
    def __iter__(self):
        return iter(())

class Awaited:
    def __init__(self, scope, receive, send):
        pass
    def __await__(self):
        return iter(())

class Asgi2:
    def __init__(self, scope):
        pass
    async def __call__(self, receive, send):
        pass

def one(scope):
    pass

def wrapped(scope, receive, send):
    return web(scope, receive, send)

def make(kind="wsgi", *, fail=False):
    if fail:
        raise RuntimeError("no database")
    return web if kind == "asgi" else app

def many(a, b, c, d):
    pass

object_ = Web()
shop = Shop()
shop.inner = app
part = functools.partial(web)
number = 3
nothing = None
"""


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    before = set(sys.modules)
    (tmp_path / "shop_app.py").write_text(SHOP)
    yield tmp_path
    for name in set(sys.modules) - before:
        if getattr(sys.modules[name], "__file__", None) is None or str(tmp_path) in str(
            sys.modules[name].__file__
        ):
            del sys.modules[name]


@pytest.mark.parametrize(
    ("target", "name", "is_asgi"),
    [
        ("shop_app:app", "app", False),
        ("shop_app", "app", False),
        ("shop_app.py", "app", False),
        ("./shop_app.py:app", "app", False),
        ("shop_app.py:web", "web", True),
        ("shop_app:object_", "object_", True),
        ("shop_app:shop", "shop", False),
        ("shop_app:shop.inner", "app", False),
        ("shop_app:part", "part", True),
        ("shop_app:wrapped", "wrapped", True),
        ("shop_app:Parts", "Parts", False),
        ("shop_app:Awaited", "Awaited", True),
        ("shop_app:make()", "app", False),
        ("shop_app:make('asgi')", "web", True),
        ("shop_app:make(kind='asgi')", "web", True),
    ],
)
def test_load_finds_the_app_and_detects_wsgi_or_asgi(target: str, name: str, is_asgi: bool) -> None:
    app = load(target)
    assert app.call is getattr(sys.modules["shop_app"], name)
    assert app.is_asgi is is_asgi


def test_a_module_of_a_package_is_found_by_its_name_and_by_its_path(here: Path) -> None:
    (here / "web_shop").mkdir()
    (here / "web_shop" / "front.py").write_text("def application(environ, start_response): return []")
    call = load("web_shop.front:application").call
    assert load("web_shop/front.py").call is call
    assert load(str(here / "web_shop" / "front.py:application")).call is call


def test_load_puts_the_current_directory_first_in_sys_path_once(here: Path) -> None:
    sys.path += ["", str(here)]
    load("shop_app")
    load("shop_app")
    assert sys.path[0] == str(here)
    assert sys.path.count(str(here)) == 1
    assert "" not in sys.path


@pytest.mark.parametrize(
    ("target", "text"),
    [
        ("shopp:app", "no module named shopp (searched {here} first)"),
        ("shop_app.front:app", "no module named shop_app.front"),
        ("shop_app:ap", "has no member ap: did you mean app?"),
        ("shop_app:shop.iner", "has no member iner: did you mean inner?"),
        ("shop_app:zzz", "module shop_app ({here}/shop_app.py) has no member zzz"),
        ("shop_app:number", "shop_app:number is of type int, not an app"),
        ("shop_app:nothing", "shop_app:nothing is None, not an app"),
        ("shop_app:functools", "is the module functools, not an app"),
        ("shop_app:number()", "number is of type int, which cannot be called"),
        ("shop_app:Web", "is a class: use an instance, such as app = Web()"),
        ("shop_app:Asgi2", "ASGI 2"),
        ("shop_app:one", "ASGI 2"),
        ("shop_app:many", "cannot be called with environ and start_response"),
        ("shop_app:make", "takes no arguments: if it is an app factory, use shop_app:make()"),
        ("shop_app:make(fail=True)", "shop_app:make(fail=True) failed: RuntimeError: no database"),
        ("shop_app:make(x)", "with only literal arguments"),
        ("shop_app:make(**{})", "with only literal arguments"),
        ("shop_app:a b", "expected MODULE:NAME"),
        ("", "expected MODULE:NAME, such as shop:app"),
        ("shop app", "expected MODULE:NAME, such as shop:app"),
        ("../shop.py:app", "is outside the current directory"),
        ("bare", "defines neither app nor application: specify the app as bare:NAME"),
    ],
)
def test_invalid_app_target_raises_config_error_with_the_cause(here: Path, target: str, text: str) -> None:
    (here / "bare.py").write_text("")
    with pytest.raises(ConfigError) as caught:
        load(target)
    assert text.format(here=here) in str(caught.value)


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("x = 1\nprint(y)", "broken_app cannot be imported: NameError: name 'y' is not defined"),
        ("def app(:", "broken_app cannot be imported: SyntaxError"),
        ("import sys; sys.exit(3)", "broken_app cannot be imported: SystemExit: 3"),
        ("import no_such_thing", f"No module named 'no_such_thing' (not installed for {sys.executable})"),
    ],
)
def test_import_failure_logs_a_traceback_without_loader_frames(
    here: Path, caplog: pytest.LogCaptureFixture, source: str, text: str
) -> None:
    (here / "broken_app.py").write_text(source)
    with caplog.at_level(logging.ERROR, "dws.app"), pytest.raises(ConfigError) as caught:
        load("broken_app:app")
    assert text in str(caught.value)
    assert "broken_app.py" in caplog.text
    assert "importlib" not in caplog.text
    assert "in _imported" not in caplog.text
