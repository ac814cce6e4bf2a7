"""The catalog's tests share the fixtures of the other stores. Each module has its own `opener`."""

from tests.stores.conftest import clock, store

__all__ = ["clock", "store"]
