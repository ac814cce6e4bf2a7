"""BUCKET NAME...: from files/ into a new bucket, copied there, and into back/. Then the bucket is removed."""

import os
import sys
from urllib.parse import urlsplit

from minio import Minio
from minio.commonconfig import CopySource
from minio.credentials import EnvAWSProvider
from minio.deleteobjects import DeleteObject

bucket, *names = sys.argv[1:]
address = urlsplit(os.environ["AWS_ENDPOINT_URL"])
s3 = Minio(address.netloc, credentials=EnvAWSProvider(), secure=address.scheme == "https")

s3.make_bucket(bucket)
for name in names:
    s3.fput_object(bucket, f"files/{name}", f"files/{name}")
    s3.copy_object(bucket, f"back/{name}", CopySource(bucket, f"files/{name}"))
for each in s3.list_objects(bucket, "back/", recursive=True):
    s3.fget_object(bucket, each.object_name, each.object_name)

everything = [DeleteObject(each.object_name) for each in s3.list_objects(bucket, recursive=True)]
assert not list(s3.remove_objects(bucket, everything))
s3.remove_bucket(bucket)
assert not s3.bucket_exists(bucket)
