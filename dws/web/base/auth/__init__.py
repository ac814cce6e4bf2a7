"""Access control for HTTP requests: tokens, Basic-Auth passwords and CSRF checks."""
