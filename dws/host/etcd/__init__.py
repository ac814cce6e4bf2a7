"""The etcd that dws manages: its certificates, its members and their upkeep."""
