"""The saved replica map, which spares a starting balancer from reading every web server's page list."""
