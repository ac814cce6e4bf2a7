"""On-disk storage: a web server's pages, the log in etcd, and the interfaces of all stores.

Start with interface.py, which states the guarantees of each store. The state machines depend only on those
interfaces. `dws.stores.pages` and `dws.catalog.disk` implement them on files and LMDB. The simulator
implements them in memory, with fault injection.
"""
