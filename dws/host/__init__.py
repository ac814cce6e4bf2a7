"""A host as the unit of operation: its agent, the roster of all hosts, and changes of membership."""
