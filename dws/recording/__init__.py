"""Records the inputs of a node's state machine, so that the simulator can replay them."""
