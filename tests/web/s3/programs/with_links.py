"""BUCKET NAME: uploads files/NAME into a new bucket, and prints a link to it from s3fs and one from boto3."""

import sys

import boto3
import s3fs

bucket, name = sys.argv[1:]
fs = s3fs.S3FileSystem()
fs.mkdir(bucket)
fs.put(f"files/{name}", f"{bucket}/{name}")
print(fs.url(f"{bucket}/{name}"))
download = {"Bucket": bucket, "Key": name, "ResponseContentDisposition": 'attachment; filename="é 1.txt"'}
print(boto3.client("s3").generate_presigned_url("get_object", download))
