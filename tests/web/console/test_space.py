"""The console says what takes the space, and how to free it."""

import pytest

from dws.protocol.limits import MIB
from dws.protocol.names import MULTIPART_PARTS, MULTIPART_UPLOADS

pytestmark = pytest.mark.slow


def test_customer_and_admin_see_unfinished_uploads(console, client, customer, bucket):
    name = bucket.strip("/")
    pages = {f"{MULTIPART_UPLOADS}{name}/id": b"", f"{MULTIPART_PARTS}{name}/id/00001": bytes(3 * MIB)}
    client.put(pages)
    console.sign_in(customer)
    console.sees("unfinished uploads 3.0 MiB", "an admin can", f"dws bucket abort-uploads {name}")
    console.photograph("space")
    console.sign_in(client.create_access_key(f"admin-{name}", admin=True))
    console.go("cluster")
    console.sees("Used by", "unfinished uploads")
    console.photograph("cluster-space")
    client.remove(list(pages))
