"""Policies, and zip files in the format of `mc admin cluster iam export`."""

import json
from zipfile import ZIP_DEFLATED, ZipFile

SECRET = "very-secret-value"
READ = "GetObject ListBucket"
OBJECTS = f"{READ} PutObject DeleteObject"
MEMBERS = ("policies", "users", "groups", "svcaccts", "user_mappings", "group_mappings", "stsuser_mappings")


def allow(actions, resources, **more):
    return {
        "Effect": "Allow",
        "Action": [f"s3:{it}" for it in actions.split()],
        "Resource": [f"arn:aws:s3:::{it}" for it in resources.split()],
    } | more


def deny(actions, resources, **more):
    return allow(actions, resources, Effect="Deny", **more)


def prefix_like(*patterns):
    return {"StringLike": {"s3:prefix": list(patterns)}}


def policy(*statements):
    return {"Version": "2012-10-17", "Statement": list(statements)}


def service(parent="ann", **more):
    defaults = {"status": "on", "sessionPolicy": None, "groups": None, "expiration": "1970-01-01T00:00:00Z"}
    return defaults | {"parent": parent, "secretKey": SECRET} | more


def write_export(
    path, *statements, user="ann", secret=SECRET, status="enabled", folder="iam-assets/", **members
):
    """Write an export with one user. `members` replace its documents, and None leaves one out."""
    documents = {name: {} for name in MEMBERS} | {
        "users": {user: {"secretKey": secret, "status": status}},
        "policies": {"own": policy(*statements)},
        "user_mappings": {user: {"policy": "own,deleted"}},
    }
    with ZipFile(path, "w", ZIP_DEFLATED) as archive:
        for name, document in (documents | members).items():
            if document is not None:
                archive.writestr(f"{folder}{name}.json", json.dumps(document))
    return path
