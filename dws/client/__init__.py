"""Client operations (reads, writes, retries and failover) as state machines that do no I/O.

Start with operation.py, the base class. download.py reads small pages, page_stream.py streams a page of any
size, and upload.py writes. The same operations run in `dws.connect`, in HTTP processes and in the simulator.
"""

from dws.client.download import ReadPages
from dws.client.operation import BALANCER_TIMEOUT_S, Directory, Operation
from dws.client.page_stream import StreamPage
from dws.client.upload import PutBatch, RemovePages

__all__ = [
    "BALANCER_TIMEOUT_S",
    "Directory",
    "Operation",
    "PutBatch",
    "ReadPages",
    "RemovePages",
    "StreamPage",
]
