"""The commands that sign in to a cluster, and choose between several clusters."""
