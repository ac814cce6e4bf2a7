"""Benchmarks that compare each pattern with plain sockets, using the same frames and number of processes.

Run them with `python -m patterns bench [NAME]`. Each is a module with `run()` that prints results and
targets. Absolute rates depend on the host and its load; the ratios vary much less.
"""
