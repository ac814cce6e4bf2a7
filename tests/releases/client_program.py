"""A program that was written against the previous release. It prints the version that it ran with."""

import asyncio
import os
import sys

import dws

endpoint, key, bucket = sys.argv[1], os.environ["DWS_KEY"], sys.argv[2]
pages = {f"/{bucket}/small": b"small", f"/{bucket}/large": os.urandom(3 << 20)}


async def read(name):
    async with dws.connect_async(endpoint, key=key, timeout_s=60) as client:
        return await client.get(name)


with dws.connect(endpoint, key=key, timeout_s=60) as client:
    client.put(pages)
    assert client.get_many(list(pages)) == pages
    assert asyncio.run(read(f"/{bucket}/large")) == pages[f"/{bucket}/large"]
    assert [len(it.holders) for it in client.stat(list(pages))] == [2, 2]
    client.remove([f"/{bucket}/large"])
    assert [it.name for it in client.list(f"/{bucket}/")] == [f"/{bucket}/small"]
print(dws.__version__)
