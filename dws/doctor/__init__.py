"""The health checks of a cluster, for `dws doctor`, the console and alerts. `diagnosis.py` runs them all.

The modules here collect observations, and report only what they could not check. `rules/` judges the
observations, and `alerts/` sends the findings to the operator.
"""
