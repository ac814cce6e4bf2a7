"""ZeroMQ messaging patterns, each a pure state machine that uses no sockets and no clock.

Each pattern's module can be read on its own. The `zeromq` package runs the patterns over real sockets.
"""
