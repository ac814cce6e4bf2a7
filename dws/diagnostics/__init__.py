"""The checks of `dws doctor` and the message log of `dws trace`. This package does no I/O."""
