"""The one server of pages: GET and HEAD of a site's URLs, in gateways and beside web servers alike.

A URL belongs to the site: no value of a query means anything here. Each request gets the version of
the page that is visible now, or none: the lease knows which (nodes/holding.py), or the balancer is asked.
Unless pages may be old here, and the request leaves it at that (serving.py::may_be_old).

What lives here: what a path leads to, by the conventions that sites bring along (index.html,
404.html, _redirects, passwords). What must not: where a page's bytes come from and how they are sent
(delivery.py), writes (uploads.py), the routes below /_dws/ (application.py).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final, Protocol

import msgspec

from dws.addresses import host_name
from dws.client.download import Page
from dws.errors import DwsError, Unavailable, Unreachable, WrongCluster
from dws.http import pages
from dws.http.access import is_private
from dws.http.delivery import Delivery, Request, way_of
from dws.http.heads import Head, answer_head
from dws.http.listing import Folder, folder_of, shown
from dws.http.local import LocalPages
from dws.http.memory import PAGE_MAX, Way
from dws.http.outlet import ClientGone
from dws.http.pages import ANY_ORIGIN, NO_STORE, PAGE_HEADERS, RETRY_AFTER, TEXT_HEADERS, Headers
from dws.http.passwords import Guard, files_above, lock_of
from dws.http.permission import HttpError, Permission, authorization, send_refusal
from dws.http.replays import Replays
from dws.http.rules import NO_RULES, Redirect
from dws.http.serving import may_be_old, private_headers
from dws.http.site_passwords import SitePasswords
from dws.http.site_rules import SiteRules
from dws.http.urls import (
    EXACT_MAX_CHARS,
    INDEX,
    VERSIONS,
    WHY,
    Plain,
    candidates,
    exact,
    fault_of,
    is_rules_file,
    plain,
    resolved,
    status_of,
    url_path,
)
from dws.limits import NAME_MAX_BYTES
from dws.messages import Located
from dws.nodes.holding import Holding
from dws.nodes.leader_calls import LeaderCalls
from dws.nodes.lookups import Lookups
from dws.nodes.loop_runner import LoopRunner

_log = logging.getLogger(__name__)

_NOT_FOUND: Final = "404.html"
#: Directories above a missing page that are looked through for a 404.html.
_NOT_FOUND_DEPTH: Final = 32
#: Lookups of a page that is replaced again and again while it is read.
_TRIES: Final = 3
_AGAIN_WITHIN_S: Final = 2.0
#: While the balancer is away every request fails for the same reason.
_WARN_EVERY_S: Final = 1.0

#: (path as it stands in a URL, query, holders) → a redirect's headers; None: it is served here.
Leads = Callable[[str, str, list[int]], "Headers | None"]


class Books(Protocol):
    """Counts what was answered. seconds: from the request to the answer's first byte, or its end."""

    def served(self, holder: int, name: str, size_bytes: int, seconds: float, is_first: bool = True) -> None:
        """A page, from memory or the store beside. holder: of the copy that the balancer chose for it.
        is_first: as of Sent."""

    def fetched(self, seconds: float) -> None:
        """A page that came from another server, which has counted it."""

    def led(self, seconds: float) -> None:
        """A visitor was sent to a web server."""

    def failed(self) -> None:
        """There was no answer, or only a part, for a reason that is not the client's."""


class Site:
    """balancer: its clients' endpoint. local: the store beside this process, if there is one. leads: where a
    visitor is sent instead. sites: host name → prefix below which its pages lie. listings: whether a folder
    without an index shows what is in it. url: where it is found. permission: says who may
    read what is private."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        calls: LeaderCalls,
        balancer: str,
        *,
        runner: LoopRunner,
        books: Books,
        replays: Replays,
        local: LocalPages | None = None,
        leads: Leads | None = None,
        sites: dict[str, str] | None = None,
        listings: bool = False,
        url: str = "",
        permission: Permission | None = None,
    ) -> None:
        self._replays = replays
        self.holding = Holding(calls, balancer, self._changed)
        self.lookups = Lookups(loop, calls, balancer, self.holding, self._located)
        self._loop = loop
        self._books = books
        self._local = local
        self._leads = leads
        self._sites = sites or {}
        self._listings = listings
        self._url = url
        self._permission = permission or Permission()
        self._calls = calls
        self._delivery = Delivery(loop, runner, self.lookups, local, books.failed)
        self._passwords = SitePasswords(self.lookups, self._delivery.fetching)
        self._rules = SiteRules(self._passwords, self._delivery.fetching, self._begin_task, self._new_rules)
        self.rest: Callable[[Any, Any, str], Awaitable[bool]] = _nobody
        """Answers what there is no page for, if it can."""
        self._cluster = ""
        self._tasks: set[asyncio.Task[None]] = set()
        self._warned_at = -_WARN_EVERY_S

    # -- the way of almost every request, without a task: see service.py -----------------------------

    def begin(self, scope: Any, proto: Any) -> bool:
        # The server has percent-decoded the path, once.
        path: str = scope.path
        root, began = self.root_of(scope) if self._sites else "", monotonic()
        if scope.method in ("GET", "HEAD") and len(path) <= NAME_MAX_BYTES and (asked := plain(path)):
            self._begin_plain(root, asked, scope, proto, began)
            return True
        # With keys it may have become private, and here the balancer is not asked.
        can_be_private = self._permission.has_keys
        return path.startswith(VERSIONS) and not can_be_private and self._exact_at_once(path, scope, proto)

    def _begin_plain(self, root: str, asked: Plain, scope: Any, proto: Any, began: float) -> None:
        name = root + asked.name
        files = files_above(name)
        asker = (root, name, asked, scope, proto, began, files)
        leased = self.holding.find((name, *files))
        if leased is None:
            found = self.lookups.remembered(name)
            will_do = found is not None and may_be_old(scope.headers, found[2])
            if not will_do or not self._simply_there(found, *asker):
                self.lookups.locate(name, asker, files)
            return
        found = leased[0]
        if self._leads is not None and found is not None and found[1] > PAGE_MAX:
            # A long download is worth the balancer's choice, which knows the servers' loads.
            self.lookups.locate(name, asker, files)
            return
        self._passwords.learn(files, leased[1:])
        if found is None or not self._simply_there(found, *asker):
            self._begin_task(self.answer(scope, proto))
        elif self._leads is None:
            again = partial(self._page_again, name, found[0], found[4][0], way_of(scope))
            self._replays.keep(scope, name, 200, again, self.holding.until)
        else:
            again = partial(self._lead_again, (name,), asked.quoted, scope.query_string, {})
            self._replays.keep(scope, name, 302, again, self.holding.until)

    def _page_again(self, name: str, version: int, holder: int, way: Way) -> tuple[Head, bytes] | None:
        began = monotonic()
        if (answer := self._delivery.prepared(name, version, way)) is not None:
            self._books.served(holder, name, len(answer[1]), monotonic() - began)
        return answer

    def _lead_again(
        self, names: tuple[str], path: str, query: str, heads: dict[tuple[int, ...], Head]
    ) -> tuple[Head, bytes] | None:
        """heads: those made so far, by the table of servers and the holders that they name."""
        began = monotonic()
        leased = self.holding.find(names)
        if leased is None or leased[0] is None or self._leads is None:
            return None
        holders = leased[0][4]
        if (head := heads.get(key := (self.lookups.directory.table, *holders))) is None:
            if (headers := self._leads(path, query, holders)) is None:
                return None
            head = heads[key] = answer_head(302, tuple(headers), 0)
        self._books.led(monotonic() - began)
        return head, b""

    def _changed(self, names: list[str] | None) -> None:
        if names is None or any(map(is_rules_file, names)):
            self._replays.clear()
        else:
            self._replays.forget(names)

    def _new_rules(self) -> None:
        self._delivery.memory.forget_answers()
        self._replays.clear()

    def _exact_at_once(self, path: str, scope: Any, proto: Any) -> bool:
        """Nobody has to be asked what a version is that was sent before."""
        began = monotonic()
        asked = exact(path) if len(path) <= EXACT_MAX_CHARS else None
        if asked is None or asked.cluster != self._cluster:
            return False
        if not self._passwords.is_recently_open(asked.name):
            return False
        size_bytes = self._delivery.at_once(scope, proto, asked.name, asked.version)
        if size_bytes < 0:
            return False
        self._books.served(0, asked.name, size_bytes, monotonic() - began)
        return True

    def _located(self, askers: list[Any], files: list[str], answer: Located | DwsError) -> None:
        """What `begin` has begun is told here."""
        if isinstance(answer, DwsError):
            for asker in askers:
                self.not_now(asker[4], answer)
            return
        self._passwords.learn(files, answer.pages[len(askers) :])
        for asker, found in zip(askers, answer.pages, strict=False):
            if found is None or not self._simply_there(found, *asker):
                self._begin_task(self.answer(asker[3], asker[4]))

    def _simply_there(
        self, found: Any, root: str, name: str, asked: Plain, scope: Any, proto: Any, began: float,
        files: tuple[str, ...],
    ) -> bool:  # fmt: skip
        """Whether the page is there, and no rule has a say; then it is sent, or will be."""
        rules = self._rules.fresh(root)
        if rules is None or rules.has_forced or not found[4]:
            return False
        if (self.lookups.private and self._takes_token(name)) or not self._passwords.is_open(name, files):
            return False
        if self._leads is not None:
            headers = self._leads(asked.quoted, scope.query_string, found[4])
            if headers is not None:
                proto.response_empty(302, headers)
                self._books.led(monotonic() - began)
                return True
        size_bytes = self._delivery.at_once(scope, proto, name, found[0])
        if size_bytes < 0:
            request = Request(scope, proto, scope.path, root, rules, self._passwords.last_guard(name), began)
            self._begin_task(self.answer(scope, proto, (request, Page(name, *found))))
        else:
            self._books.served(found[4][0], name, size_bytes, monotonic() - began)
        return True

    def _begin_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        # The loop itself holds its tasks weakly.
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # -- everything else -----------------------------------------------------------------------------

    async def answer(self, scope: Any, proto: Any, found: tuple[Request, Page] | None = None) -> None:
        """GET or HEAD of any path that is not reserved. found: its page, by a lookup of this moment."""
        began = monotonic() if found is None else found[0].began
        left = _TRIES
        try:
            while True:
                try:
                    if found is not None:
                        await self._send(*found)
                    else:
                        await self._answer(scope, proto, began)
                    return
                except _NotInSync as error:
                    # As for a moment after another balancer took the lead.
                    if monotonic() - began > self._calls.patience_s:
                        raise
                    await asyncio.sleep(error.retry_s)
                except Unavailable:
                    found = None
                    left -= 1
                    # Replaced while it was read, say: the next lookup knows better. One that was waited for
                    # is not to be had now.
                    if not left or monotonic() - began > _AGAIN_WITHIN_S:
                        raise
        except ClientGone:
            pass
        except HttpError as error:
            send_refusal(proto, scope.method, error)
        except DwsError as error:
            self.not_now(proto, error)
        except Exception:
            _log.exception("%s %s", scope.method, ascii(scope.path[:200]))
            self._books.failed()
            proto.response_str(500, TEXT_HEADERS, "this is a fault of the server; its log says more\n")

    async def _answer(self, scope: Any, proto: Any, began: float) -> None:
        path, root = resolved(scope.path), self.root_of(scope)
        is_directory = path.endswith("/")
        name = root + path + (INDEX if is_directory else "")
        if fault := fault_of(name):
            send_page(proto, scope.method, status_of(name), pages.bad_name(fault))
            return
        own = candidates(root + path)
        # Then the index of a directory that was asked for without its slash.
        names = own if is_directory else own + candidates(f"{name}/")
        files = self._rules.names(root)
        located, guard = await self._passwords.locate(names + files)
        first = next((index for index in range(len(names)) if located.pages[index]), None)
        # Before anything is told of it, if only that there is none.
        self._check(scope, name)
        is_closed = self._admit(scope, name if first is None else names[first], guard)
        rules = await self._rules.located(root, located.pages[len(names) :][: len(files)])
        request = Request(scope, proto, path, root, rules, guard, began, is_private=is_closed)
        target = rules.target(path, scope.query_string, page_exists=first is not None)
        if isinstance(target, Redirect):
            headers = [("location", target.location), ANY_ORIGIN, ("cache-control", "no-cache")]
            proto.response_empty(target.status, private_headers(headers) if is_closed else headers)
        elif target is not None:
            await self._rewritten(request, target.path, target.status)
        elif first is None:
            await self._missing(request)
        elif first < len(own):
            await self._found(request, names[first], located.pages[first], located, first)
        else:
            self._to_directory(scope, proto, path)

    async def _found(self, request: Request, name: str, found: Any, located: Located, index: int) -> None:
        """A page there is: here, or where the visitor is sent. index: that of its name in the lookup."""
        if not found[4]:
            later = next((each for each in located.later if each.index == index), None)
            if later is not None and later.retry_s:
                raise _NotInSync(later.retry_s)
            last = (later.last if later is not None else "") or "a server that is gone"
            self._unavailable(request.proto, f"No live server holds this page; it was last on {last}.")
            return
        is_closed = self._admit(request.scope, name, request.guard) or request.is_private
        # A token or password is for where it was sent to: no client brings it along to another server.
        if self._leads is not None and request.status == 200 and not is_closed:
            headers = self._leads(url_path(request.path), request.scope.query_string, found[4])
            if headers:
                request.proto.response_empty(302, headers)
                self._books.led(monotonic() - request.began)
                return
        await self._send(request, Page(name, *found))

    async def _rewritten(self, request: Request, path: str, status: int) -> None:
        """Another page instead. No rule is looked for again, so there is no loop."""
        names = candidates(request.root + resolved(path))
        located, guard = await self._passwords.locate(names)
        for index, (name, found) in enumerate(zip(names, located.pages, strict=False)):
            if found is not None:
                request = msgspec.structs.replace(request, status=status, guard=guard)
                await self._found(request, name, found, located, index)
                return
        await self._missing(request)

    async def _missing(self, request: Request) -> None:
        """What is in a folder, or 404 with the site's own page for it: the nearest one."""
        if request.status == 200 and await self.rest(request.scope, request.proto, request.path):
            return
        if self._listings and await self._listed(request):
            return
        names = _not_found_pages(request.root, request.path)
        located, guard = await self._passwords.locate(names)
        for name, found in zip(names, located.pages, strict=False):
            if found is not None and found[4]:
                request = msgspec.structs.replace(request, status=404, guard=guard)
                await self._send(request, Page(name, *found))
                return
        proto, method = request.proto, request.scope.method
        if request.path != "/":
            send_page(proto, method, 404, pages.not_found(request.path))
        elif count := (await self.lookups.status()).pages:
            send_page(proto, method, 404, pages.no_index(count))
        else:
            send_page(proto, method, 200, pages.empty(self._url))

    async def _listed(self, request: Request) -> bool:
        """Whether the path is a folder, and so was answered."""
        path, proto = request.path, request.proto
        is_directory = path.endswith("/")
        folder = await folder_of(self.lookups.ask, request.root + path + ("" if is_directory else "/"))
        self._leave_out_private(folder, request.root + path)
        _leave_out_locked(folder, request.root + path, request.guard)
        if not folder.files and not folder.folders:
            return False
        if is_directory:
            send_page(proto, request.scope.method, 200, shown(path, folder))
        else:
            self._to_directory(request.scope, proto, path)
        return True

    def _leave_out_private(self, folder: Folder, name: str) -> None:
        """What is private is named below private folders alone."""
        if self.lookups.private and not self._takes_token(name):
            folder.files = [each for each in folder.files if not self._takes_token(each.name)]
            above = name.rstrip("/")
            folder.folders = [each for each in folder.folders if not self._takes_token(f"{above}/{each}/")]

    def _to_directory(self, scope: Any, proto: Any, path: str) -> None:
        """Relative links start from the slash."""
        query = f"?{scope.query_string}" if scope.query_string else ""
        proto.response_empty(302, [("location", f"{url_path(path)}/{query}"), NO_STORE, ANY_ORIGIN])

    async def _send(self, request: Request, page: Page) -> None:
        # Also where a rule led to it, from a path that is open.
        if self._admit(request.scope, page.name, request.guard):
            request = msgspec.structs.replace(request, is_private=True)
        try:
            sent = await self._delivery.send(request, page)
        except Unavailable:
            self.holding.forget(page.name)
            raise
        # Rules that changed while the page came have not voided the answer that was kept just now.
        is_outdated = not (request.is_exact or self._rules.are_current(request.root, request.rules))
        if is_outdated and (held := self._delivery.memory.get(page.name, page.version)):
            held.answers.clear()
        took_s = monotonic() - request.began
        if sent.is_fetched:
            self._books.fetched(took_s)
        else:
            holder = page.holders[0] if page.holders else 0
            self._books.served(holder, page.name, sent.size_bytes, took_s, sent.is_first)

    def root_of(self, scope: Any) -> str:
        """The prefix below which the pages of the site lie that the request is for."""
        return self._sites.get(host_name(scope.headers.get("host", "")), "") if self._sites else ""

    # -- what is private -----------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether it is sure that nothing is private."""
        return self.lookups.private == () and not self._permission.has_keys

    def learn_private(self) -> None:
        """Have it known what is private, for requests that ask the balancer for no page."""
        self._begin_task(self._learn_private())

    async def _learn_private(self) -> None:
        with suppress(DwsError):
            # A request that needs it asks again, and reports the error.
            await self.lookups.learn_private()

    async def check_read(self, scope: Any, *names: str) -> None:
        """Raises HttpError, or DwsError where nobody says what is private."""
        if self._permission.has_keys:
            await self.lookups.learn_private()
        self._check(scope, *names)
        if names[0].startswith(WHY):
            name = names[-1] + (INDEX if names[-1].endswith("/") else "")
            if not fault_of(name):
                self._admit(scope, name, await self._passwords.guard(name))

    def _admit(self, scope: Any, name: str, guard: Guard) -> bool:
        """Whether the page is for some readers only. Raises HttpError if this is none of them."""
        # A request has one Authorization: the operator's token goes before the site's password.
        if self._takes_token(name):
            self._check(scope, name)
            return True
        lock = lock_of(name, guard)
        if lock is not None and (refusal := lock.refusal(authorization(scope))):
            raise HttpError.of(refusal)
        return lock is not None

    def _check(self, scope: Any, *names: str) -> None:
        self._permission.check_read(scope, self.lookups.private or (), *names)

    def is_private(self, name: str) -> bool:
        """Whether it is known that not everybody may read it."""
        return self._takes_token(name) or self._passwords.is_locked(name)

    def _takes_token(self, name: str) -> bool:
        return is_private(name, self.lookups.private or ())

    # -- exact versions ------------------------------------------------------------------------------

    async def version(self, scope: Any, proto: Any, path: str) -> None:
        """Exactly this version of a page, for as long as a server has it."""
        began = monotonic()
        asked = exact(path) if len(path) <= EXACT_MAX_CHARS else None
        if asked is not None and not is_rules_file(asked.name):
            name = asked.name
            page = await self._exact(*asked)
            # After the page was found, so that the passwords are not older than it.
            guard = await self._passwords.guard(name)
            self._admit(scope, name, guard)
            if page is not None:
                await self._send(Request(scope, proto, name, "", NO_RULES, guard, began, is_exact=True), page)
                return
        send_page(proto, scope.method, 404, pages.not_found(path))

    async def _exact(self, cluster: str, version: int, name: str) -> Page | None:
        if not self._cluster:
            self._cluster = (await self.lookups.status()).cluster.hex()
        if cluster != self._cluster:
            return None
        if self._local is not None and (record := self._local.record(name, version)):
            return Page(name, version, record.size, record.digest, record.list_digest, [])
        [found] = (await self.lookups.locate_together([name])).pages
        return Page(name, *found) if found is not None and found[0] == version else None

    # -- not now -------------------------------------------------------------------------------------

    def not_now(self, proto: Any, error: DwsError) -> None:
        now = monotonic()
        if now - self._warned_at >= _WARN_EVERY_S:
            self._warned_at = now
            step = ". To serve that cluster, start this node again" if isinstance(error, WrongCluster) else ""
            _log.warning("answered 503: %s%s", error, step)
        if isinstance(error, Unreachable):
            self._unavailable(proto, "The cluster's balancer gives no answer: it may be starting.")
        else:
            self._unavailable(proto, f"{str(error)[:1].upper()}{str(error)[1:]}.")

    def _unavailable(self, proto: Any, why: str) -> None:
        self._books.failed()
        proto.response_str(503, [*PAGE_HEADERS, RETRY_AFTER], pages.not_now(why))


async def _nobody(scope: Any, proto: Any, path: str) -> bool:
    return False


def send_page(proto: Any, method: str, status: int, text: str) -> None:
    """A page of HTTP's own, or only its head."""
    if method == "HEAD":
        length = ("content-length", str(len(text.encode())))
        proto.response_empty(status, [*PAGE_HEADERS, length])
    else:
        proto.response_str(status, PAGE_HEADERS, text)


def _leave_out_locked(folder: Folder, name: str, guard: Guard) -> None:
    """A listing names no files of rules, and nothing that takes another password than its index would."""
    above = name.rstrip("/")
    opened = (None, lock_of(f"{above}/{INDEX}", guard))
    folder.files = [
        each for each in folder.files if not is_rules_file(each.name) and lock_of(each.name, guard) in opened
    ]
    folder.folders = [each for each in folder.folders if lock_of(f"{above}/{each}/", guard) in opened]


def _not_found_pages(root: str, path: str) -> list[str]:
    """Names of the 404.html that a site may have for this path, the nearest first; its own is the last."""
    names: list[str] = []
    directory = path.rpartition("/")[0]
    while directory and len(names) < _NOT_FOUND_DEPTH:
        if not fault_of(name := f"{root}{directory}/{_NOT_FOUND}"):
            names.append(name)
        directory = directory.rpartition("/")[0]
    return [*names, f"{root}/{_NOT_FOUND}"]


class _NotInSync(Unavailable):
    """The balancer says when to ask again."""

    def __init__(self, retry_s: float) -> None:
        super().__init__("the servers that may hold this page are not in sync yet")
        self.retry_s = retry_s
