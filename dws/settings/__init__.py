"""The declarations of all settings, and the parsers of their values.

Every `dws` command imports this package to build its options, so it loads heavy libraries only on demand.
"""
