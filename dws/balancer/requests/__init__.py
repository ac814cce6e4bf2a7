"""The balancer's handling of lookups, writes and leases. Start with lookup.py or batches.py."""
