"""The ASGI app that `dws serve proxy` ran in 0.5.0 and 0.6.0. It forwards its requests with aiohttp."""
