"""The ASGI app that `dws serve proxy` ran in 0.5.0 and 0.6.0. It forwards its requests with aiohttp."""

import importlib.util


def has_proxy() -> bool:
    """Return True if aiohttp is installed."""
    return importlib.util.find_spec("aiohttp") is not None
