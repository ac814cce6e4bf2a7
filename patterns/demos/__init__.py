"""Narrated demos that run each pattern in several processes over real sockets.

Run one with `python -m patterns demo NAME [--fault]`. A demo is a module with `run(fault)`, and its child
processes run the same module with a role argument. With `fault`, the demo injects a failure.
"""
