"""HTTPS for gateways: ordering certificates, selecting them by host name, and redirecting plain HTTP."""
