"""What `dws host ls` shows: the health of each host, and the failures that the cluster survives."""
