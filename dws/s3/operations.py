"""Routing of an S3 request to its operation, by method, target and subresource.

A request for an unknown subresource is never treated as a request for the bucket or object itself. The caller
has already checked the signature and the access to an object, and turns exceptions into responses. A request
for a bucket needs a grant on the whole bucket, unless its operation declares a narrower scope.
"""

from collections.abc import Awaitable, Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from dws.s3 import (
    bucket_lifecycle,
    bucket_lock,
    bucket_versioning,
    buckets,
    copies,
    deletes,
    listing,
    multipart,
    objects,
    retention,
    version_listing,
)
from dws.s3.checksums import CHECKSUM_PREFIX
from dws.s3.conditions import DELETE_CONDITIONS, READ_CONDITIONS, SOURCE_CONDITIONS, WRITE_CONDITIONS
from dws.s3.errors import S3Error
from dws.s3.hosts import USE_PATH_STYLE, HostCheck
from dws.s3.metadata import OVERRIDES
from dws.s3.names import check_bucket
from dws.s3.parameter_checks import ANY_WITH_VALUE, check_conditions, unknown_parameter
from dws.s3.reading import ObjectReader
from dws.s3.request import READS, S3Request
from dws.s3.storage import Storage
from dws.s3.unsupported import UNSUPPORTED, respond_unsupported
from dws.s3.upload_checks import OBJECT_SIZE
from dws.s3.version_ids import NULL_ID


class _Scope(Enum):
    """The part of a bucket that an access key must be granted for an operation on the bucket."""

    WHOLE_BUCKET = auto()
    LISTED_PREFIX = auto()
    #: Any grant in the bucket is enough to start. The handler checks whatever else it touches.
    ANY_PART = auto()


class _Operation(NamedTuple):
    """One S3 operation: its handler, the query parameters it accepts, and the preconditions it enforces."""

    handler: Callable[[Storage, S3Request], Awaitable[None]]
    parameters: tuple[str, ...] = ()
    enforced: tuple[str, ...] = ()
    scope: _Scope = _Scope.WHOLE_BUCKET


#: MinIO's clients add `metadata` to ask for optional elements.
_LISTING: Final = ("prefix", "delimiter", "encoding-type", "max-keys", "metadata")
_VERSION: Final = "versionId"
_READ_PARAMETERS: Final = (*OVERRIDES, _VERSION, "partNumber", ANY_WITH_VALUE)
_OPERATIONS: Final = {
    ("GET", "service", ""): _Operation(
        buckets.list_buckets, ("prefix", "max-buckets", "continuation-token", "bucket-region")
    ),
    ("PUT", "bucket", ""): _Operation(buckets.create_bucket, scope=_Scope.ANY_PART),
    ("HEAD", "bucket", ""): _Operation(buckets.head_bucket, (ANY_WITH_VALUE,), scope=_Scope.ANY_PART),
    ("DELETE", "bucket", ""): _Operation(buckets.delete_bucket),
    ("GET", "bucket", ""): _Operation(
        listing.list_objects,
        (*_LISTING, "list-type", "marker", "continuation-token", "start-after", "fetch-owner"),
        scope=_Scope.LISTED_PREFIX,
    ),
    ("GET", "bucket", "versions"): _Operation(
        version_listing.list_versions,
        (*_LISTING, "key-marker", "version-id-marker"),
        scope=_Scope.LISTED_PREFIX,
    ),
    ("POST", "bucket", "delete"): _Operation(deletes.delete_objects, scope=_Scope.ANY_PART),
    ("PUT", "object", ""): _Operation(objects.put_object, (), (*WRITE_CONDITIONS, CHECKSUM_PREFIX)),
    ("DELETE", "object", ""): _Operation(deletes.delete_object, (_VERSION,), DELETE_CONDITIONS),
    ("PUT", "copy", ""): _Operation(copies.copy_object, (), (*WRITE_CONDITIONS, *SOURCE_CONDITIONS)),
    ("GET", "bucket", "uploads"): _Operation(
        multipart.list_uploads,
        (*_LISTING, "max-uploads", "key-marker", "upload-id-marker"),
        scope=_Scope.LISTED_PREFIX,
    ),
    ("POST", "object", "uploads"): _Operation(multipart.create_upload),
    ("PUT", "object", "uploadId"): _Operation(multipart.upload_part, ("partNumber",), (CHECKSUM_PREFIX,)),
    ("PUT", "copy", "uploadId"): _Operation(
        multipart.copy_part, ("partNumber",), (*SOURCE_CONDITIONS, f"{copies.COPY_SOURCE}-range")
    ),
    ("GET", "object", "uploadId"): _Operation(
        multipart.list_parts, ("max-parts", "part-number-marker", "encoding-type")
    ),
    ("POST", "object", "uploadId"): _Operation(
        multipart.complete_upload, (), (*WRITE_CONDITIONS, CHECKSUM_PREFIX, OBJECT_SIZE)
    ),
    ("DELETE", "object", "uploadId"): _Operation(multipart.abort_upload),
    ("GET", "bucket", "versioning"): _Operation(bucket_versioning.get_versioning),
    ("PUT", "bucket", "versioning"): _Operation(bucket_versioning.put_versioning),
    ("GET", "bucket", "object-lock"): _Operation(bucket_lock.get_lock_configuration),
    ("PUT", "bucket", "object-lock"): _Operation(bucket_lock.put_lock_configuration),
    ("GET", "bucket", "lifecycle"): _Operation(bucket_lifecycle.get_lifecycle),
    ("PUT", "bucket", "lifecycle"): _Operation(bucket_lifecycle.put_lifecycle),
    ("DELETE", "bucket", "lifecycle"): _Operation(bucket_lifecycle.delete_lifecycle),
    ("GET", "object", "retention"): _Operation(retention.get_retention, (_VERSION,)),
    ("PUT", "object", "retention"): _Operation(retention.put_retention, (_VERSION,), (CHECKSUM_PREFIX,)),
    ("GET", "object", "legal-hold"): _Operation(retention.get_legal_hold, (_VERSION,)),
    ("PUT", "object", "legal-hold"): _Operation(retention.put_legal_hold, (_VERSION,), (CHECKSUM_PREFIX,)),
}
_SUPPORTED: Final = frozenset(subresource for _, _, subresource in _OPERATIONS)
_SUBRESOURCES: Final = (_SUPPORTED | UNSUPPORTED) - {""}
_NO_BUCKET: Final = f"the request needs a bucket in its path, and {USE_PATH_STYLE}"


class Operations:
    """A router that passes authenticated S3 requests to their handlers."""

    def __init__(self, storage: Storage, reader: ObjectReader, hosts: HostCheck) -> None:
        self._storage = storage
        self._reader = reader
        self._hosts = hosts

    async def handle(self, request: S3Request) -> None:
        """Run the operation for a request and respond. Raises S3Error, DwsError or ClientGone."""
        await self._hosts.check(request)
        method, target, subresource = request.method, _target(request), _subresource(request)
        if target != "service":
            check_bucket(request.bucket)
        if method in READS and target == "object" and not subresource:
            _check_request(request, _READ_PARAMETERS, READ_CONDITIONS)
            await self._reader.get_object(request)
        elif operation := _OPERATIONS.get((method, target, subresource)):
            _check_scope(request, operation.scope)
            _check_request(request, (subresource, *operation.parameters), operation.enforced)
            await operation.handler(self._storage, request)
        elif target == "service":
            raise S3Error("MethodNotAllowed", _NO_BUCKET)
        elif subresource not in _SUPPORTED:
            # Clients ask for a bucket's location before they use any of its objects.
            is_location = (method, subresource) == ("GET", "location")
            _check_scope(request, _Scope.ANY_PART if is_location else _Scope.WHOLE_BUCKET)
            check_conditions(request, ())
            await respond_unsupported(self._storage, request, subresource)
        else:
            raise S3Error("MethodNotAllowed", f"the method {method} is not allowed for this resource")


def _target(request: S3Request) -> str:
    if not request.key:
        return "bucket" if request.bucket else "service"
    return "copy" if request.method == "PUT" and copies.COPY_SOURCE in request.headers else "object"


def _subresource(request: S3Request) -> str:
    return min(_SUBRESOURCES.intersection(request.query), default="")


def _check_scope(request: S3Request, scope: _Scope) -> None:
    """Raise S3Error if the request is for a bucket, and its access key has no grant on `scope`."""
    if request.bucket and not request.key and scope is not _Scope.ANY_PART:
        prefix = request.query.get("prefix", "") if scope is _Scope.LISTED_PREFIX else ""
        request.permissions.check(request.bucket, prefix, writes=request.method not in READS)


def _check_request(request: S3Request, parameters: tuple[str, ...], enforced: tuple[str, ...]) -> None:
    if _VERSION not in parameters and request.query.get(_VERSION, "") not in ("", NULL_ID):
        raise S3Error("InvalidArgument", f"this operation does not accept a {_VERSION}")
    if name := unknown_parameter(request, parameters):
        if not request.bucket:
            raise S3Error("InvalidRequest", f"unexpected query parameter {name[:40]!r}: {_NO_BUCKET}")
        if name == "partNumber":
            raise S3Error("InvalidArgument", "partNumber requires an uploadId")
        raise S3Error("NotImplemented", f"the subresource or query parameter {name[:40]!r} is not supported")
    check_conditions(request, enforced)
