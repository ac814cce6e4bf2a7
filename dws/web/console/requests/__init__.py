"""What all requests to the console have in common: the caller, the parameters and the responses."""
