"""What all nodes and clients must agree on: messages, names, limits and timing parameters."""
