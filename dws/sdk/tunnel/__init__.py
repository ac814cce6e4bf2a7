"""The client side of the tunnel, which reaches a cluster through the HTTP port of a gateway."""
