"""BUCKET NAME...: from files/ into a new bucket, copied there, and into back/. Then the bucket is removed."""

import sys
from pathlib import Path
from urllib.request import Request, urlopen

import boto3
from botocore.exceptions import ClientError

bucket, *names = sys.argv[1:]
s3 = boto3.client("s3")


def keys(prefix: str) -> list[str]:
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=prefix, MaxKeys=4)
    return [each["Key"] for page in pages for each in page["Contents"]]


s3.create_bucket(Bucket=bucket)
for name in names:
    s3.upload_file(f"files/{name}", bucket, f"files/{name}", {"Metadata": {"owner": "me"}})
    assert s3.head_object(Bucket=bucket, Key=f"files/{name}")["Metadata"] == {"owner": "me"}
    s3.copy({"Bucket": bucket, "Key": f"files/{name}"}, bucket, f"back/{name}")
for key in keys("back/"):
    Path(key).parent.mkdir(parents=True, exist_ok=True)
    s3.download_file(bucket, key, key)

lock = {"Bucket": bucket, "Key": "lock"}
urlopen(Request(s3.generate_presigned_url("put_object", lock), b"mine", method="PUT")).close()
try:
    s3.put_object(**lock, Body=b"yours", IfNoneMatch="*")
except ClientError as error:
    assert error.response["Error"]["Code"] == "PreconditionFailed", error
assert s3.get_object(**lock)["Body"].read() == b"mine"

s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys("")]})
s3.delete_bucket(Bucket=bucket)
