"""Client operations (reads, writes, retries and failover) as state machines that do no I/O.

Start with operation.py, the base class. download.py reads small pages, page_stream.py streams a page of any
size, and upload.py writes. The same operations run in `dws.connect`, in HTTP processes and in the simulator.
"""
