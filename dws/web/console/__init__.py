"""The console: a web application for files, history, sites and access keys, and the JSON API behind it."""
