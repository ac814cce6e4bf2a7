"""The rules that turn observations of a cluster into findings. This package does no I/O."""
