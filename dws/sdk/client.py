"""The blocking, thread-safe client, and `dws.connect`, which creates it."""

import random
from collections.abc import Callable, Coroutine, Iterator, Mapping
from datetime import datetime
from functools import partial, wraps
from typing import Any, Concatenate, Literal, ParamSpec, TypedDict, Unpack, overload

import zmq

from dws.auth.keys import ClientKey
from dws.bulk.claim import BulkCalls
from dws.bulk.undo.calls import UndoCalls
from dws.client.results import Progress, PutResult, RemoveResult, UploadResult
from dws.protocol import messages
from dws.protocol.namespace import Kinds
from dws.sdk.all_calls import AllCalls
from dws.sdk.calls import ClientCalls, ClientState
from dws.sdk.certificate_calls import CertificateCalls
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.erase_calls import EraseCalls
from dws.sdk.history_calls import HistoryCalls
from dws.sdk.inputs.arguments import (
    checked_key,
    checked_place,
)
from dws.sdk.inputs.open_folders import FirstUploads
from dws.sdk.internals import Internals
from dws.sdk.page_reader import OpenPage
from dws.sdk.page_writer import PageWriter
from dws.sdk.paging import OnSkip
from dws.sdk.password_calls import PasswordCalls
from dws.sdk.site_calls import SiteCalls
from dws.sdk.transport.dispatcher import Dispatcher, Key, OnSilence, Result
from dws.sdk.transport.thread_runner import Runner, complete
from dws.sdk.transport.trace_hooks import Observer
from dws.sdk.version_calls import VersionCalls
from patterns.zeromq.forks import ReconnectsAfterFork

__all__ = [
    "Client", "OpenPage", "PageWriter", "Progress", "PutResult", "RemoveResult", "UploadResult", "connect",
]  # fmt: skip

_Arguments = ParamSpec("_Arguments")
_OnExit = Callable[[BaseException | None], None]


class _WriteOptions(TypedDict, total=False):
    content_type: str | None
    extra: Mapping[str, str] | None
    copies: int | None
    keep_s: float | None
    if_version: int | None
    timeout_s: float


def connect(
    balancer: str = "tcp://127.0.0.1:5600",
    *,
    timeout_s: float = 10.0,
    context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
    seed: int | None = None,
    observer: Observer | None = None,
    on_silence: OnSilence = None,
    key: str | ClientKey | None = None,
    max_stale_s: float = 0.0,
    place: str = "",
    token: str | None = None,
) -> "Client":
    """Return a blocking client of a dws cluster. The connection is opened on first use.

    Args:
        balancer: The balancer's endpoint, or several separated by commas: "tcp://a:5600,tcp://b:5600".
            Or the URL of a gateway, such as "https://dws.example.org", which needs a `token` or a login.
        timeout_s: How long a read or query may go without progress. Writes take their own timeout.
        context: The ZeroMQ context to use. By default, the client creates its own.
        seed: Makes request ids and batch ids reproducible, for tests.
        observer: Notified of every message that is sent or received, as in `dws trace`.
        on_silence: Called once, with the call's timeout, if the cluster has not replied after two seconds.
        key: The output of `dws keys show ROLE`, if the cluster uses keys. A wrong key raises NotAllowed.
        max_stale_s: Allow reads to be this many seconds out of date, so that page locations can be cached.
            The client never reads a version older than one that it has already seen or written.
        place: The location of this program, such as "north/room-2". Reads prefer the nearest copy.
        token: For a gateway's URL, the token of an admin access key. Any other token raises NotAllowed.
            The default is the token that `dws login` saved for exactly that URL.

    Raises:
        ConfigError: `balancer` is neither tcp://HOST:PORT nor a URL, or another argument is invalid.
    """
    return Client(
        balancer,
        timeout_s=timeout_s,
        context=context,
        seed=seed,
        observer=observer,
        on_silence=on_silence,
        key=checked_key(key),
        max_stale_s=max_stale_s,
        place=place,
        token=token,
    )


def _blocking(
    call: Callable[Concatenate[AllCalls, _Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate["Client", _Arguments], Result]:
    @wraps(call)
    def method(client: "Client", /, *arguments: _Arguments.args, **options: _Arguments.kwargs) -> Result:
        return complete(call(calls_of(client), *arguments, **options))

    return method


class Client(ClientState, ReconnectsAfterFork):
    """A blocking client of a dws cluster. Create it with `dws.connect`.

    All threads of a process can share it. In a forked process, it connects again by itself. Cluster failures
    raise a subclass of `dws.DwsError`.
    """

    _on_exit: _OnExit | None = None

    def __init__(
        self,
        balancer: str,
        *,
        timeout_s: float = 10.0,
        context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
        seed: int | None = None,
        observer: Observer | None = None,
        on_silence: OnSilence = None,
        key: Key = None,
        max_stale_s: float = 0.0,
        place: str = "",
        token: str | None = None,
    ) -> None:
        self._timeout_s = timeout_s
        self._context, self._seed = context, seed
        self._has_key = key is not None
        self._make_runner = partial(
            Runner, balancer, observer=observer, on_silence=on_silence, key=key, max_stale_s=max_stale_s,
            place=checked_place(place), token=token,
        )  # fmt: skip
        ReconnectsAfterFork.__init__(self)

    def _connect(self) -> None:
        runner = self._make_runner(self._context, random.Random(self._seed))
        # A forked process cannot use this context, and with this seed it would repeat its parent's batch ids.
        self._context, self._seed = None, None
        self._calls = AllCalls(runner)
        self._calls._first_uploads = FirstUploads() if self._has_key or runner.balancers.bridge else None
        ClientState.__init__(self, runner, timeout_s=self._timeout_s)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *exc: object) -> None:
        try:
            if self._on_exit is not None:
                self._on_exit(next((each for each in exc if isinstance(each, BaseException)), None))
        finally:
            self.close()

    def close(self) -> None:
        """Close the client's connections. Calls in progress in other threads raise DwsError."""
        self._stop_reconnecting()
        self._runner.close()

    @property
    def timeout_s(self) -> float:
        return self._timeout_s

    @timeout_s.setter
    def timeout_s(self, timeout_s: float) -> None:
        self._timeout_s = self._calls.timeout_s = timeout_s

    @property
    def internal(self) -> "BlockingInternals":
        """The interface for the rest of dws.

        :meta private:
        """
        return BlockingInternals(self)

    get = _blocking(ClientCalls.get)
    get_many = _blocking(ClientCalls.get_many)
    download = _blocking(ClientCalls.download)
    put = _blocking(ClientCalls.put)
    upload = _blocking(ClientCalls.upload)
    upload_files = _blocking(ClientCalls.upload_files)
    remove = _blocking(ClientCalls.remove)
    listing = _blocking(ClientCalls.listing)
    stat = _blocking(ClientCalls.stat)
    status = _blocking(ClientCalls.status)
    drain = _blocking(ClientCalls.drain)
    pause = _blocking(ClientCalls.pause)
    resume = _blocking(ClientCalls.resume)
    forget = _blocking(ClientCalls.forget)
    forget_front_end = _blocking(ClientCalls.forget_front_end)
    rebalance = _blocking(ClientCalls.rebalance)
    why = _blocking(ClientCalls.why)
    node_stats = _blocking(ClientCalls.node_stats)
    ping = _blocking(ClientCalls.ping)
    create_bucket = _blocking(ConfigCalls.create_bucket)
    set_bucket = _blocking(ConfigCalls.set_bucket)
    remove_bucket = _blocking(ConfigCalls.remove_bucket)
    reopen_bucket = _blocking(ConfigCalls.reopen_bucket)
    buckets = _blocking(ConfigCalls.buckets)
    bucket = _blocking(ConfigCalls.bucket)
    private_prefixes = _blocking(ClientCalls.private_prefixes)
    create_access_key = _blocking(ConfigCalls.create_access_key)
    revoke_access_key = _blocking(ConfigCalls.revoke_access_key)
    access_keys = _blocking(ConfigCalls.access_keys)
    add_domain = _blocking(ConfigCalls.add_domain)
    check_domain = _blocking(ConfigCalls.check_domain)
    set_domain = _blocking(ConfigCalls.set_domain)
    remove_domain = _blocking(ConfigCalls.remove_domain)
    domains = _blocking(ConfigCalls.domains)
    set_password = _blocking(PasswordCalls.set_password)
    passwords = _blocking(PasswordCalls.passwords)
    remove_password = _blocking(PasswordCalls.remove_password)
    certificates = _blocking(CertificateCalls.certificates)
    attach_certificate = _blocking(CertificateCalls.attach_certificate)
    remove_certificate = _blocking(CertificateCalls.remove_certificate)
    renew_certificate = _blocking(CertificateCalls.renew_certificate)
    retry_certificate = _blocking(CertificateCalls.retry_certificate)
    audit_log = _blocking(ConfigCalls.audit_log)
    sites = _blocking(SiteCalls.sites)
    site_traffic = _blocking(SiteCalls.site_traffic)
    history_policy = _blocking(ConfigCalls.history_policy)
    version_listing = _blocking(VersionCalls.version_listing)
    has_versions = _blocking(VersionCalls.has_versions)
    find_version = _blocking(VersionCalls.find_version)
    revise = _blocking(VersionCalls.revise)
    set_retention = _blocking(VersionCalls.set_retention)
    set_legal_hold = _blocking(VersionCalls.set_legal_hold)
    history = _blocking(HistoryCalls.history)
    version_at = _blocking(HistoryCalls.version_at)
    folders_without_history = _blocking(HistoryCalls.folders_without_history)
    undo = _blocking(UndoCalls.undo)
    restore_version = _blocking(UndoCalls.restore_version)
    bulk_changes = _blocking(BulkCalls.bulk_changes)
    abandon_bulk_change = _blocking(BulkCalls.abandon_bulk_change)
    purge = _blocking(HistoryCalls.purge)
    erase = _blocking(EraseCalls.erase)

    @overload
    def open(self, name: str, mode: Literal["rb"] = "rb", *, version: int = 0) -> OpenPage: ...
    @overload
    def open(self, name: str, mode: Literal["wb"], **options: Unpack[_WriteOptions]) -> PageWriter: ...
    def open(self, name: str, mode: str = "rb", **options: Any) -> OpenPage | PageWriter:
        """Open a page of any size as a buffered, seekable binary file.

        With mode "rb", the file stays on one version, and fetches and verifies only the chunks that are read.
        Raises NotFound. With mode "wb", the page is stored atomically when the file is closed cleanly.

        Args:
            version: For reading, a current or kept version. The default is the current one.
            if_version: For writing, the version that the page must have. 0 means that it must not exist.
            content_type, extra, copies, keep_s, timeout_s: For writing, as the arguments of `put`.
        """
        if mode == "rb":
            if unknown := sorted(options.keys() - {"version"}):
                raise TypeError(f"{unknown[0]} is not an option for reading; to write, pass the mode 'wb'")
            return OpenPage(partial(calls_of, self), name, **options)
        if mode == "wb":
            calls_of(self)._runner.check_usable()
            return PageWriter(self.put, name, **options)
        raise ValueError(f"mode must be 'rb' or 'wb', got {mode!r}; for text, use io.TextIOWrapper")

    def list(
        self, prefix: str = "/", *, at: float | datetime | None = None, kinds: Kinds | None = None,
        on_skip: OnSkip = None,
    ) -> Iterator[messages.Record]:  # fmt: skip
        """Yield the metadata of the pages whose names start with `prefix`, sorted by name.

        Args:
            at: Yield the pages of that time. Folders whose history does not reach it are left out.
            kinds: The kinds of page to yield, such as `{dws.Kind.FILE}`. By default, only the cluster's
                configuration and logs are left out, unless `prefix` names them.
            on_skip: Called with each internal folder that is left out.
        """
        pager = complete(calls_of(self)._start_list(self._ask, prefix, at, kinds, on_skip))
        while pager.more:
            yield from complete(pager.next_records())

    async def _ask(self, request: object) -> object:
        # `calls_of` runs for each request of a listing, because the process may fork between two of them.
        return await calls_of(self).internal.call(request)


def _blocking_internal(
    call: Callable[Concatenate[Internals, _Arguments], Coroutine[object, None, Result]],
) -> Callable[Concatenate["BlockingInternals", _Arguments], Result]:
    def method(own: "BlockingInternals", /, *given: _Arguments.args, **options: _Arguments.kwargs) -> Result:
        return own.run(lambda calls: call(calls.internal, *given, **options))

    return method


class BlockingInternals:
    """The blocking form of `dws.sdk.internals.Internals`, with the hooks that the command line needs."""

    __slots__ = ("_client",)

    def __init__(self, client: Client) -> None:
        self._client = client

    @property
    def runner(self) -> Dispatcher:
        return calls_of(self._client)._runner

    def run(
        self,
        call: Callable[Concatenate[AllCalls, _Arguments], Coroutine[object, None, Result]],
        /,
        *arguments: _Arguments.args,
        **options: _Arguments.kwargs,
    ) -> Result:
        """Run a coroutine function whose first argument is a client's coroutine API."""
        return complete(call(calls_of(self._client), *arguments, **options))

    def set_exit_hook(self, hook: _OnExit | None) -> None:
        """Call `hook` at the end of the client's `with` block, with its exception, before closing."""
        self._client._on_exit = hook

    def disable_upload_warnings(self) -> None:
        """Stop checking whether an upload has created a folder that anyone can read."""
        calls_of(self._client)._first_uploads = None

    call = _blocking_internal(Internals.call)
    cluster_public_key = _blocking_internal(Internals.cluster_public_key)
    setting = _blocking_internal(Internals.setting)
    config = _blocking_internal(Internals.config)
    usage_of = _blocking_internal(Internals.usage_of)
    bucket_settings = _blocking_internal(Internals.bucket_settings)
    is_folder = _blocking_internal(Internals.is_folder)
    undecided_folders = _blocking_internal(Internals.undecided_folders)


def calls_of(client: Client) -> AllCalls:
    """Return the coroutine API behind a blocking client, so that code can be shared with the asyncio one."""
    client._reconnect_if_forked()
    return client._calls
