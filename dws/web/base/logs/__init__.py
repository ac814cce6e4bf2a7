"""Recording requests for `dws logs`, and reading the log on behalf of a client."""
