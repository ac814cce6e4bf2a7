"""`dws-loadgen sizing`: memory use, restarts and long commands on a cluster with millions of pages."""
