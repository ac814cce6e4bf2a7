"""Functions and classes of earlier releases whose successors are called differently.

Each one only adapts its old signature. `dws.moved` offers it at its old path, and nothing else imports this
module. It is in the top layer, because the successors are in all layers.
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import reduce

import click
import lmdb
from msgspec.structs import asdict

from dws.access.visibility import stored_visibility
from dws.balancer.requests.batch import validate_targets
from dws.cli.session import Decorator, Session, setting_option
from dws.cli.setup.plan import _address_towards
from dws.cli.setup.services import Front, gateway_values
from dws.doctor.connection import Connection
from dws.doctor.diagnosis import Checks, TimeLimits
from dws.doctor.rules.findings import Diagnosis
from dws.errors import DwsError
from dws.host.names import host_name
from dws.nodes.endpoint_process import EndpointProcessSettings
from dws.primitives.units import parse_duration
from dws.protocol.error_table import report_of
from dws.protocol.limits import MIB
from dws.protocol.messages import ClusterStatus, Error, Record, Remove
from dws.protocol.namespace import ALL_KINDS, DATA, RELEASES, SYSTEM, check_changeable, kind_of
from dws.runtime.log_format import log_to
from dws.sdk.calls import ClientCalls
from dws.sdk.config_calls import BucketInfo
from dws.sdk.paging import pages_of
from dws.settings.declarations import Setting
from dws.settings.resolution import Settings
from dws.sim.cluster import Cluster, apply_change
from dws.stores.interface import Decision
from dws.stores.pages.page_index import PendingIndex, write_index
from dws.stores.pages.page_tables import PageTables, format_rows
from dws.supervisor.options import fault_of_port
from dws.tenancy.records import Bucket
from dws.tenancy.records.views import selected
from dws.web.base.transfers.resources import REQUEST_BYTES, Transfers
from dws.web.certificates.settings import HttpsSettings
from dws.web.console.process import ConsoleProcess
from dws.web.console.settings import ConsoleSettings
from dws.web.gateway.process import CombinedProcess
from dws.web.gateway.settings import CombinedSettings
from dws.web.s3.auth.permissions import NOT_SIGNED
from dws.web.s3.process import S3GatewaySettings, S3Process
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.policy_documents import public_access
from dws.web.server.bodies import BodyLimits
from dws.web.server.budget import SharedBudget
from dws.web.server.exchange import Exchange
from dws.web.server.headers import TEXT_HEADERS, Headers, HttpError
from dws.web.server.parser import OTHER_METHOD, is_known_method
from dws.web.server.workers import Worker
from dws.web.sites.endpoint import HttpEndpointProcess
from dws.web.sites.gateway import GatewaySettings
from patterns.address import Address

#: The number of damaged stores that releases before 0.7.0 would set aside.
ASIDE_MAX = 16


def address_towards(endpoints: str) -> str:
    return _address_towards(endpoints)


def check_free_port(host: str, port: int, flag: str = "--http-port") -> None:
    if reason := fault_of_port(host, port):
        raise DwsError(f"port {port} on {host}: {reason}; free the port, or choose another {flag}")


def count_good_copies(world: Cluster) -> dict[str, int]:
    return {label: world.good_copies(key) for label, key in world.stored.items()}


def current_after(truth: dict[str, int], decision: Decision) -> dict[str, int]:
    return apply_change(dict(truth), decision)


def gateway_front(settings: Settings) -> tuple[HttpsSettings, int]:
    front = Front.of(gateway_values(settings))
    return front.https, front.main.port


def is_public(buckets: Mapping[str, Bucket], folder: str) -> bool:
    return is_public_page(buckets, f"/{folder}/")


def is_public_page(buckets: Mapping[str, Bucket], name: str) -> bool:
    return stored_visibility(buckets, name).is_open


def is_tenancy_name(name: str) -> bool:
    return kind_of(f"{name}/") in SYSTEM


def load_settings() -> Settings:
    return Session().settings


def log_to_stderr(level: str) -> None:
    log_to(sys.stderr, level)


def not_signed() -> S3Error:
    return S3Error("AccessDenied", NOT_SIGNED)


def plain_headers(*more: tuple[str, str]) -> Headers:
    return [*TEXT_HEADERS, *more]


def plain_http_listener(settings: Settings) -> Address | None:
    return Front.of(gateway_values(settings)).plain


def public_prefixes(policy: dict[str, object], bucket: str) -> list[str]:
    return list(public_access(policy, bucket).readable)


def records(client: ClientCalls, prefix: str, delimiter: str = "") -> AsyncIterator[Record]:
    return pages_of(client, prefix, delimiter=delimiter).records()


def reject_release_names(names: Iterable[str]) -> None:
    for name in names:
        check_changeable(name, ALL_KINDS - RELEASES)


def reject_tenancy_names(names: Iterable[str]) -> None:
    for name in names:
        check_changeable(name, DATA)


def seconds(_context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    try:
        return None if text is None else parse_duration(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


async def send_stream(
    responder: Exchange, status: int, headers: Headers, part: bytes | memoryview,
    next_part: Callable[[], Awaitable[bytes | memoryview]],
) -> None:  # fmt: skip
    with responder.response_stream(status, headers) as stream:
        await stream.send_bytes(part)
        while part := await next_part():
            await stream.send_bytes(part)


def serve_console(settings: ConsoleSettings) -> int:
    return ConsoleProcess(settings).serve()


def serve_endpoint(settings: EndpointProcessSettings) -> int:
    process = HttpEndpointProcess(settings)
    return process.serve(process.previous_port())


def serve_endpoint_worker(settings: EndpointProcessSettings, worker: Worker) -> None:
    HttpEndpointProcess(settings).serve_as_worker(worker)


def serve_gateway(settings: GatewaySettings) -> int:
    return CombinedProcess(CombinedSettings(**asdict(settings))).serve()


def serve_gateway_worker(settings: GatewaySettings, worker: Worker) -> None:
    CombinedProcess(CombinedSettings(**asdict(settings))).serve_as_worker(worker)


def serve_s3(settings: S3GatewaySettings) -> int:
    return S3Process(settings).serve()


def serve_s3_worker(settings: S3GatewaySettings, worker: Worker) -> None:
    S3Process(settings).serve_as_worker(worker)


def setting_options(*settings: Setting) -> Decorator:
    return lambda command: reduce(lambda inner, it: setting_option(it)(inner), reversed(settings), command)


def status_of(error: DwsError) -> int:
    return report_of(error).http_status


def validate_removal(request: Remove) -> Error | None:
    return validate_targets(request.pages)


def webserver_name(flag: str) -> str:
    return host_name(flag)


class UploadLimits(Transfers):
    def __init__(self, streams: int = 32, wait_s: float = 20.0, collected_bytes: int = 128 * MIB) -> None:
        super().__init__()
        self.open_uploads = SharedBudget(streams, self.open_uploads.when_full)
        self.buffers = SharedBudget(collected_bytes, self.buffers.when_full)
        self.buffer_wait_s = wait_s


class UploadBounds(UploadLimits):
    def __init__(
        self, *, calls: int = 1000, streams: int = 16, wait_s: float = 5.0, collected_bytes: int = 64 * MIB,
        body: BodyLimits | None = None,
    ) -> None:  # fmt: skip
        super().__init__(streams, wait_s, collected_bytes)
        self.requests = SharedBudget(calls * 3 * REQUEST_BYTES, self.requests.when_full)
        self.body_limits = body or BodyLimits()


def set_format(environment: lmdb.Environment, tables: PageTables, *, has_fragments: bool) -> None:
    """Record a page store's format, which no longer depends on `has_fragments`."""
    write_index(environment, tables, PendingIndex(), format_rows())


def settings_json(info: BucketInfo) -> dict[str, object]:
    return selected(
        info.document, "history_s", "kept_versions", "kept_bytes", "inherited_versions", "inherited_bytes",
        "versioning", "object_lock", "allows_compliance", "retention_max_s", "lifecycle",
    )  # fmt: skip


def check_method(method: bytes) -> None:
    """Raise HttpError for a method that httptools does not know."""
    if not is_known_method(method):
        raise HttpError(OTHER_METHOD.status, OTHER_METHOD.text)


def diagnose(session: Connection, sites: Mapping[str, str]) -> tuple[Diagnosis, ClusterStatus]:
    return Checks(session, sites, TimeLimits()).run()
