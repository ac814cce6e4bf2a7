"""Request coalescing: concurrent callers of one client share their lookups, reads and write batches."""
