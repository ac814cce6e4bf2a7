"""The recent requests and warnings that `dws logs` shows."""
