"""Who may do what. Every gateway asks this package, which does no I/O."""
