"""The gateway side of the tunnel, through which administrators use the client protocol over HTTP."""
