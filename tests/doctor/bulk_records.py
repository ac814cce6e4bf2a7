"""Leaves in a cluster what an interrupted bulk change leaves."""

import msgspec

from dws.bulk.record import EXTRA_KEY


def leave_record(client, change):
    extra = {EXTRA_KEY: msgspec.json.encode(change).decode()}
    client.put({change.page: b""}, extras={change.page: extra}, keep_s=3600)
