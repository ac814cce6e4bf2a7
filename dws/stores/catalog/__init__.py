"""A balancer's catalog and its saved replica map."""
