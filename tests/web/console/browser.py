"""Drives the console in Chromium as a user does: by the labels and the text that it shows."""

import os
import shlex
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from urllib.parse import urlencode

import pytest
from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.support.select import Select

from dws.cli.program import program
from tests.support import waiting
from tests.web.sites.protocols import HTTP2

#: Each poll costs CPU time in three processes of the browser.
until = partial(waiting.until, every_s=0.05)
in_both_roles = pytest.mark.parametrize("signed_in", ["admin", "customer"], indirect=True)
#: With None, a test shares its cluster with the unmarked tests of its module.
also_over_https = pytest.mark.parametrize(
    "cluster",
    [pytest.param(None, id="http"), pytest.param(HTTP2, marks=pytest.mark.release, id="https")],
    indirect=True,
)

_FIND = """
const [selector, label] = arguments, scope = [...document.querySelectorAll("dialog[open]")].pop() ?? document;
return [...scope.querySelectorAll(selector)].find(
    node => node.checkVisibility() && (node.ariaLabel ?? node.textContent) === label);
"""
_WIDTH = """
const overflows = [...document.querySelectorAll("dialog[open]")].map(it => it.scrollWidth - it.clientWidth);
return document.documentElement.scrollWidth + Math.max(0, ...overflows);
"""
_FONT_PX, _LARGE_FONT_PX = 16, 28


class Console:
    def __init__(self, driver, url, directory):
        self.driver = driver
        self.url = url
        self.downloads = directory / "downloads"

    def script(self, code, *arguments):
        return self.driver.execute_script(code, *arguments)

    def devtools(self, command, **arguments):
        return self.driver.execute_cdp_cmd(command, arguments)

    def window(self, width, scheme="light", height=900):
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.devtools("Emulation.setDeviceMetricsOverride", **metrics)
        self.devtools(
            "Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}]
        )

    def _open(self, storage):
        self.driver.get(f"{self.url}/static/icon.svg")
        self.script("sessionStorage.clear(); Object.assign(sessionStorage, arguments[0])", storage)
        self.driver.get(self.url)

    def open_signed_out(self):
        self._open({})
        self.sees("Access key id")

    def sign_in(self, credentials):
        """Open the console with a key. This skips the form, which is slow and has its own tests."""
        self._open({"dws-token": credentials.token})
        self.sees("Sign out")
        self.settled()

    def go(self, page, **parameters):
        self.script(
            """history.pushState(null, "", arguments[0]); dispatchEvent(new Event("hashchange"))""",
            f"#/{page}?{urlencode(parameters)}",
        )
        self.settled()

    def settled(self):
        until(lambda: not self.all(".loading"), "everything has loaded")

    def all(self, selector):
        return self.driver.find_elements(By.CSS_SELECTOR, selector)

    @property
    def text(self):
        return self.script("return document.body.innerText")

    def sees(self, *texts):
        try:
            until(lambda: all(each in self.text for each in texts), f"the page shows {texts}")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.text}\n{self.errors()}") from None

    def click(self, label):
        """Click the button or link with this accessible name, within the open dialog if there is one."""

        def clicked():
            if self.all(".plan[aria-busy=true]"):
                return False  # the dialog is about to change its size
            # A list may be reloaded between finding the element and clicking it.
            with suppress(StaleElementReferenceException):
                if element := self.script(_FIND, "button, a, [type=checkbox]", label):
                    element.click()
                    return True

        until(clicked, f"a button or link named {label!r}")

    def confirm(self, label):
        """Click a dialog's button once the dialog is open."""
        until(lambda: self.all("dialog[open]"), "a dialog is open")
        self.click(label)

    def dismiss(self, label="Cancel"):
        """Close the dialog, and wait until it is gone, so that it cannot be taken for the next one."""
        self.confirm(label)
        until(lambda: not self.all("dialog"), "the dialog is closed")

    def control(self, name):
        return until(lambda: self.all(f"[name={name}]"), f"a control named {name}")[-1]

    def type(self, name, text):
        self.control(name).clear()
        self.control(name).send_keys(text)

    def choose(self, name, label):
        Select(self.control(name)).select_by_visible_text(label)

    def press(self, *keys):
        ActionChains(self.driver).send_keys(*keys).perform()

    @contextmanager
    def holding(self, key):
        """Yield a chain of actions, and perform it with a modifier key held down."""
        actions = ActionChains(self.driver).key_down(key)
        yield actions
        actions.key_up(key).perform()

    def drop(self, *paths):
        data = {"items": [], "files": list(map(str, paths)), "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            self.devtools("Input.dispatchDragEvent", type=kind, x=200, y=200, data=data)

    def rows(self, card):
        """Return the first cell of each row in the card with this title."""
        selector = f"[aria-label='{card}'] tbody th"
        return self.script(
            "return [...document.querySelectorAll(arguments[0])].map(it => it.innerText)", selector
        )

    def copyable(self, kind, within="body"):
        found = until(lambda: self.all(f"{within} [data-kind={kind}] code"), f"a {kind} to copy")
        return found[-1].get_property("textContent")

    def command(self, within="#notice"):
        """Return the words of the command that is shown, after checking that `dws` has its flags."""
        words = shlex.split(self.copyable("command", within))
        assert all(words)
        command, arguments = program, words[1:]
        while words[0] == "dws" and hasattr(command, "get_command"):
            command, arguments = command.get_command(None, arguments[0]), arguments[1:]
        if words[0] == "dws":
            command.make_parser(command.context_class(command)).parse_args(arguments)
        return words

    def sees_admin_command(self, words, within="#notice"):
        """Check that an administrator sees a command that starts with `words`, and a customer sees none."""
        if self.all("#navigation a[href^='#/cluster']"):
            assert self.command(within)[: len(words)] == words
        else:
            until(lambda: self.all(f"{within} *"), f"{within} has content")
            assert not self.all(f"{within} [data-kind=command]")

    def downloaded(self, name):
        """Wait until the browser has saved a file that is not empty, and return its path."""
        path = self.downloads / name
        until(lambda: path.exists() and path.stat().st_size, f"{name} is downloaded")
        return path

    def photograph(self, name, widths=(390, 700, 1280), schemes=("light",)):
        """Check that the page fits some windows, and the first with large text too.

        Save screenshots if DWS_SCREENSHOTS is set.
        """
        try:
            for width, scheme in product(widths, schemes):
                self._check_fit(f"{name}-{width}-{scheme}", width, scheme)
            self.devtools("Page.setFontSizes", fontSizes={"standard": _LARGE_FONT_PX})
            self._check_fit(f"{name}-{widths[0]}-large", widths[0], schemes[0])
        finally:
            self.devtools("Page.setFontSizes", fontSizes={"standard": _FONT_PX})
            self.window(1280)

    def _check_fit(self, name, width, scheme):
        self.window(width, scheme)
        page_width = self.script(_WIDTH)
        if directory := os.environ.get("DWS_SCREENSHOTS"):
            self.window(width, scheme, max(700, self.script("return document.body.scrollHeight")))
            assert self.driver.save_screenshot(f"{directory}/{name}.png")
        assert page_width <= width, name

    def errors(self):
        """Return the browser's errors since the last call, except for responses with an error status."""
        severe = (entry["message"] for entry in self.driver.get_log("browser") if entry["level"] == "SEVERE")
        return [text for text in severe if "Failed to load resource" not in text]
