"""Background replication: repair, rebalancing, hot pages and garbage collection. Start with repair.py."""
