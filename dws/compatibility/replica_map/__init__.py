"""The file in which an in-memory catalog saves the locations of its pages. No balancer reads this file."""
