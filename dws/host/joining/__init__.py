"""How a host joins a cluster: the invitation, the rules of admission, and both sides of the exchange."""
