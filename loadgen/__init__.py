"""Load on a dws cluster, and what came of it.

    python -m loadgen run --help        load of your own on a running cluster
    python -m loadgen demo              a cluster of its own, a site, load, the analysis

Start with plan.py, what is asked for, and worker.py, which does it; reports/ says what came of it.
"""
