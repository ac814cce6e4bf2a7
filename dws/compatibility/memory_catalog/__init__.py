"""A catalog that keeps its indexes in memory. Property tests compare the balancer's catalog with it."""
