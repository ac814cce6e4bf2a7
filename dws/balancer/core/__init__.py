"""The balancer's events and effects, its commit queue, and its dispatcher of jobs to web servers."""
