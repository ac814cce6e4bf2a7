"""Refusals of the extensions of MinIO that dws lacks. Each says what to do instead."""

import re
from datetime import UTC, datetime
from typing import Final

import msgspec

from dws.web.s3.context.request import S3Request
from dws.web.s3.wire.errors import S3Error
from dws.web.server.exchange import Exchange

#: Patterns for the calls of MinIO's admin API, and what replaces them. The first match applies.
_ADMIN_ADVICE: Final = {
    "/log$": "show the nodes' warnings and the refused requests with `dws logs`",
    "import-iam|import-bucket": "bring buckets and access keys from MinIO with `dws import`",
    "export-": "save the buckets and access keys with `dws backup`",
    "set-bucket-quota": "set a quota with `dws bucket set BUCKET --quota SIZE`",
    "get-bucket-quota": "show a quota with `dws bucket show BUCKET`",
    "remove-(user|canned)|delete-service|set-(user|group)-status|revoke": (
        "end a key's access with `dws access-key revoke NAME`"
    ),
    "(list|info)-(users|service|access|canned)|user-info|policy-entities|groups?$": (
        "list the keys and their rights with `dws access-key ls`"
    ),
    "user|service-account|policy|group": (
        "create a key together with its rights: `dws access-key create NAME --objects /BUCKET/`. Add"
        " `--import FILE` to choose its id and secret"
    ),
    "remote-target|replication|tier": "keep a copy elsewhere with `dws backup-schedule`",
    "config": "show and change settings with `dws config`",
    "heal": "dws repairs copies by itself; check the cluster with `dws doctor`",
    "pools|rebalance": "manage hosts with `dws host ls`, `dws host invite` and `dws host remove`",
}
_OTHER_ADMIN_ADVICE: Final = (
    "show the cluster with `dws status`, or check that it serves with `dws host ready`"
)
#: A type of trace entry for which mc needs no details.
_OS_TRACE: Final = 1

_PREFIX: Final = "x-minio-"
_EXTRACT: Final = "x-minio-extract"
_FORCE_DELETE: Final = "x-minio-force-delete"
_SNOWBALL: Final = "x-amz-meta-snowball-auto-extract"
_OPTION_ADVICE: Final = {
    _EXTRACT: "download the whole zip file",
    _FORCE_DELETE: "remove a prefix with `mc rm --recursive --force` or `dws rm -r`",
    _SNOWBALL: "upload the archive's files one by one",
    "x-minio-fanout-list": "upload the object once, and copy it",
    "x-minio-source-": "copy from MinIO with `dws import`",
}


def _is_admin_call(exchange: Exchange) -> bool:
    """Return True for a request of `mc admin`. Other clients may use a bucket named `minio`."""
    return exchange.path.startswith("/minio/admin/") and "madmin-go" in exchange.headers.get("user-agent", "")


def refuse_trace(exchange: Exchange) -> bool:
    """Answer `mc admin trace` with advice and return True, or return False for any other request.

    That command discards the body of an error. So it gets one trace entry, and fails when the stream ends.
    """
    if not (exchange.path.endswith("/trace") and _is_admin_call(exchange)):
        return False
    exchange.reason = "`mc admin trace` is not supported; follow the requests with `dws logs --all -f`"
    entry = {"type": _OS_TRACE, "time": datetime.now(UTC), "path": exchange.reason}
    exchange.response_bytes(200, [("content-type", "application/json")], msgspec.json.encode(entry))
    return True


def check_not_admin_call(exchange: Exchange) -> None:
    """Raise S3Error for a request of `mc admin`."""
    if _is_admin_call(exchange):
        matching = (advice for pattern, advice in _ADMIN_ADVICE.items() if re.search(pattern, exchange.path))
        raise S3Error("NotImplemented", f"`mc admin` is not supported; {next(matching, _OTHER_ADMIN_ADVICE)}")


def check_minio_options(request: S3Request) -> None:
    """Raise S3Error for a header or form field with which MinIO would give another result than dws."""
    for name, value in (request.form.fields if request.form else request.headers).items():
        if name.startswith((_PREFIX, _SNOWBALL)) and value.lower() != "false" and _has_effect(name, request):
            matching = (advice for start, advice in _OPTION_ADVICE.items() if name.startswith(start))
            advice = next(matching, "send the request without it")
            raise S3Error("NotImplemented", f"MinIO's option {name[:80]} is not supported; {advice}")


def _has_effect(option: str, request: S3Request) -> bool:
    if option == _EXTRACT:
        return ".zip/" in (request.key or request.query.get("prefix", ""))
    if option == _FORCE_DELETE:
        # DeleteBucket itself refuses a bucket that is not empty.
        return bool(request.key) or request.method != "DELETE"
    # CreateBucket always succeeds for an existing bucket.
    return option != "x-minio-force-create"
