"""Code that exists only for programs that import names of earlier releases."""
