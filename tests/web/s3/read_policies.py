"""Sets a bucket's read policy as an application does."""

import json

from tests.web.s3.sender import Response, Sender


def open_keys(owner: Sender, bucket: str, *patterns: str) -> Response:
    resources = [f"arn:aws:s3:::{bucket}/{it}" for it in patterns]
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resources}
    return owner(f"PUT /{bucket}?policy", json.dumps({"Statement": [statement]}).encode())
