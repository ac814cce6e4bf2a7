"""The cluster runs the checks by itself, and decides which alerts to send. Start at `watcher.py`."""
