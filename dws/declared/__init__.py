"""The declared configuration: the file of `dws apply` and `dws export`, its plan, and the plan's review."""
