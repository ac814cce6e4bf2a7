"""The health checks of a cluster, for `dws doctor` and the console. `diagnosis.py` runs them all."""
