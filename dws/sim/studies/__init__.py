"""What-if studies of load-balancing policies on a queueing model."""
