"""A client's side: reading, writing, and going on where a server fails. Pure.

Start with operation.py, the shape of all operations. download.py reads pages,
page_stream.py one of any size, upload.py writes, gathering.py has many callers share
them. `dws.connect` runs them over sockets
(nodes/dispatcher.py), browsers' requests do over a loop (http), and the simulator in
virtual time.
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
