"""Alerts: the cluster runs the checks by itself, and tells its operator. `watcher.py` joins the parts."""
