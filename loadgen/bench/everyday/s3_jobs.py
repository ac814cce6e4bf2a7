"""The everyday jobs of an S3 client: objects of three sizes, further operations on them, and listings."""

import re
from base64 import b64encode
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import md5
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

from loadgen.bench import table
from loadgen.bench.bucket import Bucket
from loadgen.bench.checked_requests import send
from loadgen.bench.everyday.trial import Trial, trials
from loadgen.bench.one_host.servers import DwsHost, Garage, MinIO, Store
from loadgen.bench.run import Run, Stages

_SERVERS: Final[dict[str, Callable[[Run, Path], Store]]] = {
    "host": partial(DwsHost, is_private=True), "minio": MinIO, "garage": Garage,
}  # fmt: skip
#: The bytes of an object, and the number of objects for 32 connections. One connection gets half as many.
_OBJECTS: Final = {"1k": (1_000, 400), "100k": (100_000, 200), "5m": (5_000_000, 32)}
_FOLDER_KEYS: Final = 100


def _objects(trial: Trial, bucket: Bucket) -> None:
    for size, (size_bytes, count) in _OBJECTS.items():
        for connections in (1, 32):
            job = f"{size}-c{connections}"
            numbers = range(trial.count(count // 2 if connections == 1 else count))
            objects = {f"{job}/{number}.bin": trial.blob(size_bytes) for number in numbers}
            gets = [bucket.request("GET", key, expected=body) for key, body in objects.items()]
            steps = {
                "put": [bucket.request("PUT", key, body) for key, body in objects.items()],
                "get": gets,
                "head": [bucket.request("HEAD", key) for key in objects],
                **({"reget": gets} if connections > 1 else {}),
                "delete": [bucket.request("DELETE", key, status=204) for key in objects],
            }
            for step, requests in steps.items():
                trial.send(f"{step}-{job}", bucket.url, requests, connections)
            send(bucket.url, [bucket.request("HEAD", key, status=404) for key in objects])


def _large_objects(trial: Trial, bucket: Bucket) -> None:
    url, request = bucket.url, bucket.request
    parts = [trial.blob(8_000_000) for _ in range(trial.count(12))]
    whole = b"".join(parts)
    [upload_id] = _texts("UploadId", bucket.ask("POST", "parts?uploads"))
    upload = f"parts?{urlencode({'uploadId': upload_id})}"
    puts = [request("PUT", f"{upload}&partNumber={n}", it, signs_body=False) for n, it in enumerate(parts, 1)]
    with trial.job("multipart"):
        listed = (
            f"<PartNumber>{number}</PartNumber><ETag>{response.headers['etag']}</ETag>"
            for number, response in enumerate(send(url, puts, 8), 1)
        )
        bucket.ask("POST", upload, _xml("CompleteMultipartUpload", "Part", listed))
    trial.send("put-100m", url, [request("PUT", "whole", whole, signs_body=False)])
    trial.send("get-100m", url, [request("GET", "whole", expected=whole)])
    for job, size_bytes, count in (("range-16k", 16_000, 300), ("range-1m", 1_000_000, 60)):
        ranges = []
        for start in trial.random.sample(range(len(whole) - size_bytes), trial.count(count)):
            headers, end = {"range": f"bytes={start}-{start + size_bytes - 1}"}, start + size_bytes
            ranges.append(request("GET", "parts", headers=headers, expected=whole[start:end], status=206))
        trial.send(job, url, ranges, 8)
    bucket.ask("PUT", "small", small := trial.blob(10_000))
    for job, key, body, count in (("copy-10k", "small", small, 200), ("copy-100m", "whole", whole, 1)):
        source = {"x-amz-copy-source": f"/{bucket.name}/{key}"}
        copies = [request("PUT", f"{key}-{number}", headers=source) for number in range(trial.count(count))]
        trial.send(job, url, copies, 8)
        send(url, [request("GET", f"{key}-0", expected=body)])
    missing = [request("GET", f"no-{number}", status=404) for number in range(trial.count(400))]
    trial.send("get-missing", url, missing, 8)


def _versions(trial: Trial, bucket: Bucket) -> None:
    url, request = bucket.url, bucket.request
    bucket.ask("PUT", "?versioning", _xml("VersioningConfiguration", "Status", ["Enabled"]))
    versions = [(f"key-{number % 20}", trial.blob(10_000)) for number in range(trial.count(200))]
    stored = trial.send("put-version", url, [request("PUT", key, body) for key, body in versions], 8)
    ids = [response.headers["x-amz-version-id"] for response in stored]
    gets = [
        request("GET", f"{key}?versionId={version_id}", expected=body)
        for (key, body), version_id in zip(versions, ids, strict=True)
    ]
    trial.send("get-version", url, gets, 8)
    for listing in trial.send("list-versions", url, [request("GET", "?versions")] * 10):
        trial.require(sorted(_texts("VersionId", listing.body)) == sorted(ids), "a listing of versions")


def _listings(trial: Trial, bucket: Bucket) -> None:
    folders = [f"{trial.name}/{number:03}/" for number in range(trial.count(500))]
    keys = [f"{folder}{number:02}-{trial.name}.txt" for folder in folders for number in range(_FOLDER_KEYS)]
    trial.send("put-tiny", bucket.url, [bucket.request("PUT", key, key[-20:].encode()) for key in keys], 32)
    with trial.job("list-keys"):
        trial.require(_list(bucket, "Key") == keys, "a listing of all keys")
    with trial.job("list-folders"):
        for _ in range(5):
            found = _list(bucket, "Prefix", prefix=f"{trial.name}/", delimiter="/")
            trial.require(set(found) - {f"{trial.name}/"} == set(folders), "a listing of folders")
    with trial.job("list-folder"):
        for folder in folders[:50]:
            trial.require(len(_list(bucket, "Key", prefix=folder, delimiter="/")) == _FOLDER_KEYS, folder)
    deletions = []
    for batch in (keys[:1_000], keys[1_000:2_000]):
        body = _xml("Delete", "Object", (f"<Key>{key}</Key>" for key in batch))
        checksum = b64encode(md5(body, usedforsecurity=False).digest()).decode()
        deletions.append(bucket.request("POST", "?delete", body, {"content-md5": checksum}))
    for response in trial.send("delete-many", bucket.url, deletions):
        trial.require(response.body.count(b"<Deleted>") == 1_000, "a deletion of 1,000 keys")


def _list(bucket: Bucket, tag: str, **query: str) -> list[str]:
    """Return the texts of an element on all pages of a listing."""
    found = []
    while True:
        page = bucket.ask("GET", f"?list-type=2&{urlencode(query)}")
        found += _texts(tag, page)
        if _texts("IsTruncated", page) != ["true"]:
            return found
        [query["continuation-token"]] = _texts("NextContinuationToken", page)


def _texts(tag: str, xml: bytes) -> list[str]:
    return re.findall(f"<{tag}>([^<]*)", xml.decode())


def _xml(root: str, tag: str, contents: Iterable[str]) -> bytes:
    return f"<{root}>{''.join(f'<{tag}>{content}</{tag}>' for content in contents)}</{root}>".encode()


def _measure(jobs: Callable[[Trial, Bucket], None], side: str, run: Run, directory: Path) -> None:
    with _SERVERS[side](run, directory / side) as server:
        for trial in trials(run, side, server.processes):
            bucket = server.bucket(trial.name)
            bucket.ask("PUT", "")
            jobs(trial, bucket)


_PARTS: Final = {"objects": _objects, "large": _large_objects, "versions": _versions, "listings": _listings}
S3_JOB_STAGES: Final[Stages] = tuple(
    (rows, partial(_measure, jobs, side))
    for part, jobs in _PARTS.items()
    for side, rows in table.EVERYDAY_ROWS[part].items()
)
