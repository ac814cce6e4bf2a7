"""High availability: leader election and the log that several balancers share. Start with election.py."""
