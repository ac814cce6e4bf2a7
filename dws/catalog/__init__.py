"""The catalog's tables and indexes: the visible version of each page, and the servers that hold it."""
