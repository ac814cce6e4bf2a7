"""The console's JSON API. `routes.py` lists it, and docs/reference/console-api.md documents it."""
