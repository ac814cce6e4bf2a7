"""Building blocks for deterministic simulation: a virtual clock, and a network that fails like ZeroMQ."""
