"""The I/O layer of the client: it runs the client's state machines on sockets, in threads or asyncio."""
