"""The route table of a host name, and the matcher that classifies a request by it. There is no I/O."""
