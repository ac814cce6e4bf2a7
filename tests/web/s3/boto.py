"""boto3 clients for a real cluster with keys. They never retry."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.web.s3.sender import Sender


def connect(sender: Sender, signature_version: str = "s3v4") -> Any:
    import boto3  # not installed where the fast tests are collected

    return boto3.client(
        "s3", endpoint_url=f"http://{sender.address}", region_name="dws",
        aws_access_key_id=sender.credentials.access_key, aws_secret_access_key=sender.credentials.secret_key,
        config=Config(proxies={}, signature_version=signature_version, retries={"total_max_attempts": 1}),
    )  # fmt: skip


class Api:
    """A boto3 client whose calls all go to one bucket."""

    def __init__(self, client: Any, bucket: str) -> None:
        self.client, self.bucket = client, bucket

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        return partial(getattr(self.client, operation), Bucket=self.bucket)

    def put(self, key: str, body: bytes = b"", **options: Any) -> Any:
        return self.put_object(Key=key, Body=body, **options).get("VersionId")

    def read(self, key: str, **options: Any) -> Any:
        return self.get_object(Key=key, **options)["Body"].read()

    def versions(self) -> list[str]:
        listing = self.list_object_versions()
        return [it["VersionId"] for it in listing.get("Versions", []) + listing.get("DeleteMarkers", [])]

    def set_default(self, **retention: Any) -> None:
        rule = {"Rule": {"DefaultRetention": retention}} if retention else {}
        self.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", **rule})


def failure(call: Callable[..., Any], *args: Any, **options: Any) -> dict[str, str]:
    """Return the error code, the message and the headers of a call that must fail."""
    with pytest.raises(ClientError) as caught:
        call(*args, **options)
    return caught.value.response["Error"] | caught.value.response["ResponseMetadata"]["HTTPHeaders"]


def code(call: Callable[..., Any], *args: Any, **options: Any) -> str:
    return failure(call, *args, **options)["Code"]
