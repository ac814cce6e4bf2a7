"""The answers of an S3 server to one caller, in a form that can be compared with another server's."""

from hashlib import sha256

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

#: The fields in which the servers must differ: each has its own version ids, owner and request ids.
OWN_FIELDS = ("VersionId", "Owner", "ResponseMetadata")


def s3_client(url, key_id="", secret=""):
    """Return a client, which is anonymous without a key."""
    config = Config(
        signature_version="s3v4" if key_id else UNSIGNED, proxies={},
        request_checksum_calculation="when_required", response_checksum_validation="when_required",
    )  # fmt: skip
    credentials = {"aws_access_key_id": key_id, "aws_secret_access_key": secret}
    return boto3.client("s3", "us-east-1", endpoint_url=url, config=config, **credentials)


def admin_of(server):
    return s3_client(server.access.endpoint, server.access.access_key_id, server.access.secret_access_key)


def answer(method, **parameters):
    """Return the parsed response, or the status of an error."""
    try:
        return comparable(method(**parameters))
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def comparable(value):
    if isinstance(value, dict):
        return {name: comparable(it) for name, it in value.items() if name not in OWN_FIELDS and it != ""}
    if isinstance(value, list):
        return list(map(comparable, value))
    return sha256(value.read()).hexdigest() if hasattr(value, "read") else value


def versions_in(admin, bucket):
    """Return the parameters that select each version, by a label that is the same on both servers."""
    listed = admin.list_object_versions(Bucket=bucket).get("Versions", [])
    return {
        f"{bucket}/{it['Key']} #{at}": {"Bucket": bucket, "Key": it["Key"], "VersionId": it["VersionId"]}
        for at, it in enumerate(listed)
    }


def reads(caller, admin, buckets):
    """Return the answer to each read by its label. `admin` only looks up the version ids."""
    answers = {}

    def ask(operations, label, **parameters):
        for operation in operations.split():
            answers[f"{operation} {label}"] = answer(getattr(caller, operation), **parameters)

    for bucket in buckets:
        settings = "get_bucket_versioning get_object_lock_configuration get_bucket_lifecycle_configuration"
        ask(f"list_objects_v2 list_object_versions get_bucket_tagging {settings}", bucket, Bucket=bucket)
        for prefix in ("public/", "bob/"):
            ask("list_objects_v2", f"{bucket}/{prefix}", Bucket=bucket, Prefix=prefix, Delimiter="/")
        versions = versions_in(admin, bucket)
        for key in {it["Key"] for it in versions.values()} | {"missing"}:
            ask("get_object head_object", f"{bucket}/{key}", Bucket=bucket, Key=key)
        for label, version in versions.items():
            ask("get_object get_object_tagging", label, **version)
    return answers


def permissions(caller, admin, buckets):
    """Return whether each request that needs an action of its own is refused."""
    refused = {}

    def ask(operations, label, **parameters):
        for operation in operations.split():
            refused[f"{operation} {label}"] = answer(getattr(caller, operation), **parameters) == 403

    for bucket in buckets:
        settings = "get_bucket_acl get_bucket_policy get_bucket_policy_status get_bucket_cors"
        ask(f"head_bucket get_bucket_location list_multipart_uploads {settings}", bucket, Bucket=bucket)
        label, version = list(versions_in(admin, bucket).items())[-1 if bucket == "drafts" else 0]
        current = {"Bucket": bucket, "Key": version["Key"]}
        ask("get_object_retention get_object_legal_hold get_object_acl", label, **current)
        ask("get_object_attributes", label, ObjectAttributes=["ETag"], **current)
        ask("get_object_attributes", f"{label} by id", ObjectAttributes=["ETag"], **version)
        ask("put_object_acl", label, ACL="private", **current)
        ask("put_object_tagging", label, Tagging={"TagSet": []}, **current)
        ask("delete_object_tagging", label, **current)
        upload = admin.create_multipart_upload(**current)["UploadId"]
        ask("list_parts abort_multipart_upload", label, UploadId=upload, **current)
    return refused


def writes(caller, admin, buckets):
    """Try to change each bucket, and return "done" or the status of the refusal for each attempt."""
    answers = {}
    for bucket in buckets:
        for label, version in versions_in(admin, bucket).items():
            if version["Key"].endswith(".doc"):
                answers[f"delete {label}"] = answer(caller.delete_object, **version)
        for key in ("new", "bob/new", "public/new"):
            answers[f"put {bucket}/{key}"] = answer(caller.put_object, Bucket=bucket, Key=key, Body=b"new")
            answers[f"delete {bucket}/{key}"] = answer(caller.delete_object, Bucket=bucket, Key=key)
        answers[f"configure {bucket}"] = answer(caller.delete_bucket_lifecycle, Bucket=bucket)
    return {label: "done" if isinstance(it, dict) else it for label, it in answers.items()}


def differences(old, new, path=""):
    """Yield the path and both values wherever two answers differ."""
    if isinstance(old, list) and isinstance(new, list):
        old, new = dict(enumerate(old)), dict(enumerate(new))
    if isinstance(old, dict) and isinstance(new, dict):
        for name in sorted(old.keys() | new.keys()):
            yield from differences(old.get(name), new.get(name), f"{path} {name}".strip())
    elif old != new:
        yield f"{path}: {old} -> {new}"
