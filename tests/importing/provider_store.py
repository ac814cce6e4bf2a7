"""An S3 server in memory, with one subclass for the behaviour of each provider.

The profiles of Amazon, R2, B2 and Google follow the providers' documentation and rclone's list of quirks.
They are not recordings. Where an answer is not documented, a profile gives an inconvenient one.
"""

import gzip
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from hashlib import md5
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import MappingProxyType
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from tests.backup.s3_proxy import error
from tests.support.minio_server import S3Server

SETTINGS = frozenset({
    "versioning", "object-lock", "policy", "publicAccessBlock", "acl", "cors", "tagging", "lifecycle",
    "encryption", "notification", "replication", "website",
})  # fmt: skip
#: What a credential is denied if it may only list and get objects.
ALL_BUT_LIST_AND_GET = SETTINGS | {"buckets", "versions", "versionId", "retention", "legal-hold"}
ENCRYPTION, CLASS = "x-amz-server-side-encryption", "x-amz-storage-class"
DENIED, UNSUPPORTED = error(403, "AccessDenied"), error(501, "NotImplemented")
DEFAULT_ENCRYPTION = 200, "<Encryption><Rule><SSEAlgorithm>AES256</SSEAlgorithm></Rule></Encryption>"
PAGE_KEYS = 3


def xml(**fields):
    return "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())


@dataclass
class Version:
    key: str
    body: bytes
    id: str
    date: str
    headers: dict = field(default_factory=dict)
    tag: str = ""
    is_latest: bool = True

    @property
    def etag(self):
        return f'"{md5(self.body + b"kms" * ("kms" in str(self.headers))).hexdigest()}"'


class Store:
    """One bucket. An answer is a status, a body and optional headers.

    Attributes:
        replies: Fixed answers by query parameter.
        denied: The query parameters that the credential may not use, and "buckets" for ListBuckets.
        folder: The prefix to which the credential is limited.
    """

    server, region, is_versioned, fixed = "", "", False, MappingProxyType({})
    absent_setting = error(404, "NoSuchConfiguration")

    def __init__(self, name):
        self.name, self.versions, self.writes = name, [], 0
        self.replies, self.denied, self.folder = dict(self.fixed), set(), ""

    def put(self, key, body, headers=(), tag=""):
        self.delete(key)
        self.writes += 1
        date = f"2026-01-01T00:00:00.{self.writes:03}Z"
        self.versions.append(Version(key, body, self.next_id(), date, dict(headers), tag))

    def next_id(self):
        return f"17000{self.writes}" if self.is_versioned else "null"

    def delete(self, key):
        for version in self.versions:
            version.is_latest &= version.key != key
        self.versions = [it for it in self.versions if it.is_latest or self.is_versioned]

    def answer(self, request, bucket, key, query):
        if self.region and f"/{self.region}/" not in request.headers["authorization"]:
            return self.wrong_region()
        if not bucket:
            entry = xml(Bucket=xml(Name=self.name, CreationDate="2025-01-01T00:00:00Z"))
            return DENIED if "buckets" in self.denied else (200, xml(ListAllMyBucketsResult=entry))
        if self.denied & query.keys() or not (key or query.get("prefix", "")).startswith(self.folder):
            return DENIED
        for name in query.keys() & self.replies.keys():
            return self.replies[name]
        if key:
            return self.object(request, key, query)
        if "versioning" in query:
            return 200, xml(VersioningConfiguration=xml(Status="Enabled") * self.is_versioned)
        return self.absent_setting if SETTINGS & query.keys() else self.listing(request, query)

    def in_order(self):
        return sorted(self.versions, key=lambda it: it.key, reverse=True)[::-1]

    def listing(self, request, query):
        has_versions, prefix = "versions" in query, query.get("prefix", "")
        left = [it for it in self.in_order() if it.key.startswith(prefix) and (has_versions or it.is_latest)]
        after = query.get("key-marker") or query.get("marker") or unquote(query.get("continuation-token", ""))
        if marker := query.get("version-id-marker"):
            left = left[[(it.key, it.id) for it in left].index((after, marker)) + 1 :]
        else:
            left = [it for it in left if it.key > after]
        encode = quote if "encoding-type" in query else str
        page = left[: min(PAGE_KEYS, int(query["max-keys"]))]
        body = xml(IsTruncated=str(page != left).lower()) + xml(EncodingType="url") * (encode is quote)
        for it in page:
            row = xml(Key=encode(it.key), Size=len(it.body), ETag=it.etag, LastModified=it.date)
            row += xml(StorageClass=it.headers.get(CLASS, "STANDARD"))
            own = xml(VersionId=it.id, IsLatest=str(it.is_latest).lower())
            body += xml(Version=row + own) if has_versions else xml(Contents=row)
        if page != left and has_versions:
            body += xml(NextKeyMarker=encode(page[-1].key), NextVersionIdMarker=page[-1].id)
        elif page != left and "list-type" in query:
            body += xml(NextContinuationToken=quote(page[-1].key))
        return 200, xml(ListVersionsResult=body) if has_versions else xml(ListBucketResult=body)

    def object(self, request, key, query):
        wanted_id = query.get("versionId")
        for it in self.versions:
            if it.key == key and (it.id == wanted_id if wanted_id else it.is_latest):
                break
        else:
            return DENIED if self.folder else error(404, "NoSuchKey")
        if "tagging" in query:
            return 200, xml(Tagging=it.tag and xml(Tag=xml(Key=it.tag, Value="yes")))
        if query.keys() & {"retention", "legal-hold"}:
            return error(400, "InvalidRequest")
        if request.headers.get("if-match", it.etag) != it.etag:
            return error(412, "PreconditionFailed")
        count = {"x-amz-tagging-count": 1} if it.tag and "tagging" not in self.denied else {}
        return self.download(request, it.body, {"etag": it.etag} | count | it.headers)

    def download(self, request, body, headers):
        return 200, body, headers

    @contextmanager
    def running(self):
        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            server.store, server.daemon_threads = self, False
            server.socket.listen(64)
            thread = threading.Thread(target=server.serve_forever, args=(0.01,))
            thread.start()
            try:
                yield S3Server.at(f"http://127.0.0.1:{server.server_port}", "source", "source-secret")
            finally:
                server.shutdown()
                thread.join()


class Amazon(Store):
    """Encrypts every object, redirects to a region, and answers HEAD for objects that it will not send."""

    server, region = "AmazonS3", "eu-north-1"
    fixed = MappingProxyType({"encryption": DEFAULT_ENCRYPTION})

    def wrong_region(self):
        return *error(301, "PermanentRedirect"), {"x-amz-bucket-region": self.region}

    def download(self, request, body, headers):
        if f"{ENCRYPTION}-customer-algorithm" in headers:
            return error(400, "InvalidRequest", "The object needs the customer's key")
        is_archived = headers.get(CLASS) in ("GLACIER", "DEEP_ARCHIVE") or "x-amz-archive-status" in headers
        if request.command == "GET" and is_archived and "false" not in headers.get("x-amz-restore", ""):
            return error(403, "InvalidObjectState")
        if request.command == "GET" and headers.get(f"{ENCRYPTION}-aws-kms-key-id") == "forbidden":
            return error(403, "AccessDenied", "kms:Decrypt is not allowed")
        return 200, body, {ENCRYPTION: "AES256"} | headers


class R2(Store):
    """Has no versions or tags, and compresses or decompresses objects to suit Accept-Encoding."""

    server, absent_setting = "cloudflare", UNSUPPORTED
    fixed = MappingProxyType(
        {"encryption": DEFAULT_ENCRYPTION, "versions": UNSUPPORTED, "tagging": UNSUPPORTED}
    )

    def download(self, request, body, headers):
        wants_gzip = "gzip" in request.headers.get("accept-encoding", "")
        if wants_gzip == ("content-encoding" in headers):
            return 200, body, headers
        headers |= {"etag": f"W/{headers['etag']}", "content-length": None}
        if wants_gzip:
            return 200, gzip.compress(body), headers | {"content-encoding": "gzip"}
        return 200, gzip.decompress(body), headers | {"content-encoding": None}


class B2(Store):
    """Always keeps versions, and answers a request for tags with none."""

    is_versioned, absent_setting = True, UNSUPPORTED
    fixed = MappingProxyType({"tagging": (200, "<Tagging><TagSet/></Tagging>")})

    def next_id(self):
        return f"4_z27c88f1d182b150646ff0b16_f{self.writes:016}_d20260101_m000000_c004_v0402000_t0001"


class Google(Store):
    """Has generations even without versioning, lists the oldest first, and has no delete markers."""

    server, absent_setting = "UploadServer", (200, "<ListBucketResult/>")

    def next_id(self):
        return str(1767225600000000 + self.writes)

    def in_order(self):
        return sorted(self.versions, key=lambda it: it.key)

    def listing(self, request, query):
        status, body = super().listing(request, query)
        if "x-amz-interop-list-objects-format" not in request.headers["authorization"]:
            body = body.replace("ListVersionsResult", "ListBucketResult").replace("VersionId", "Generation")
        return status, body

    def object(self, request, key, query):
        return error(400, "InvalidArgument") if "tagging" in query else super().object(request, key, query)

    def download(self, request, body, headers):
        headers = {name.replace("x-amz-meta-", "x-goog-meta-"): it for name, it in headers.items()}
        encoding = headers.get("content-encoding", "identity")
        headers |= {"x-goog-generation": 1, "x-goog-stored-content-encoding": encoding}
        if encoding == "gzip" and "gzip" not in request.headers.get("accept-encoding", ""):
            return 200, gzip.decompress(body), headers | {"content-encoding": None, "content-length": None}
        return 200, body, headers


class Garage(Store):
    """Has a region of its own, and answers a bare 404 for CORS and lifecycle rules that a bucket lacks."""

    region, absent_setting = "garage", UNSUPPORTED
    fixed = MappingProxyType({
        "cors": (404, ""), "lifecycle": (404, ""), "versions": UNSUPPORTED, "tagging": UNSUPPORTED,
        "acl": (200, xml(Policy=xml(AccessControlList=xml(Grant=xml(Grantee="caller")) * 2))),
    })  # fmt: skip

    def wrong_region(self):
        return 400, xml(Error=xml(Code="AuthorizationHeaderMalformed", Region=self.region))


class Legacy(Store):
    """Has only the first version of ListObjects, without URL encoding, like rclone's provider "Other"."""

    fixed = MappingProxyType(dict.fromkeys(("versions", "list-type", "encoding-type"), UNSUPPORTED))


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        store, url = self.server.store, urlsplit(self.path)
        bucket, _, key = unquote(url.path)[1:].partition("/")
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        status, body, *headers = store.answer(self, bucket, key, query)
        body = body if isinstance(body, bytes) else body.encode()
        self.send_response_only(status)
        for name, value in ({"server": store.server, "content-length": len(body)} | dict(*headers)).items():
            if value is not None:
                self.send_header(name, value)
        # A client that needs only the headers closes the connection early.
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET
