"""The console's JSON API. ../application.py lists it, and docs/reference/console-api.md documents it."""
