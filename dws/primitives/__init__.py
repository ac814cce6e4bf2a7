"""Data structures and units of measurement that know nothing about the cluster."""
