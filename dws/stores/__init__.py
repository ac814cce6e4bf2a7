"""On-disk storage: a balancer's catalog, a web server's pages, and backups.

Start with interface.py, which states the guarantees of each store. The state machines depend only on those
interfaces. catalog_store.py and page_store.py implement them on files and LMDB. The simulator implements them
in memory, with fault injection.
"""
