"""The in-memory catalog: the visible version of each page, and the servers that hold it."""
