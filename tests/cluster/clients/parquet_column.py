"""Measures how much is downloaded when pandas reads one of the 20 columns of a 200 MB Parquet file.

Run it with DWS_BALANCER set. Each argument is a number of rows per row group; the default is pyarrow's.
"""

import sys

import numpy as np
import pandas as pd
import pyarrow.parquet as pq

import dws.apps
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import Read
from dws.sdk.transport.dispatcher import Dispatcher

URL = "dws://measured/table.parquet"
COLUMN = 7

frame = pd.DataFrame(np.random.default_rng(0).random((1_250_000, 20))).add_prefix("c")
received_bytes = 0
#: Unlike the received bytes, this does not grow if a busy server makes the client repeat a request.
requested_chunks: set[int] = set()
replied, send = Dispatcher._replied, Dispatcher._send


def noting(self, operation, sends) -> None:
    reads = [each.message for each in sends if isinstance(each.message, Read)]
    requested_chunks.update(read.offset // CHUNK_BYTES for read in reads)
    send(self, operation, sends)


def counting(self, asked, body, data) -> None:
    global received_bytes  # noqa: PLW0603
    received_bytes += len(body) + (0 if data is None else len(data))
    replied(self, asked, body, data)


Dispatcher._replied, Dispatcher._send = counting, noting
print("rows_per_group file_bytes column_bytes received_bytes requested_chunks")
for rows in map(int, sys.argv[1:] or [1 << 20]):
    frame.to_parquet(URL, row_group_size=rows)
    with dws.apps.client().open("/measured/table.parquet") as file:
        file_bytes, metadata = file.size, pq.read_metadata(file)
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    column_bytes = sum(group.column(COLUMN).total_compressed_size for group in groups)
    received_bytes = 0
    requested_chunks.clear()
    assert pd.read_parquet(URL, columns=[f"c{COLUMN}"]).equals(frame[[f"c{COLUMN}"]])
    print(rows, file_bytes, column_bytes, received_bytes, len(requested_chunks))
