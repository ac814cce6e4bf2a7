"""The program on a host with systemd: its Python environments, their repair, and the services that run them.

This package uses only the standard library, because it must work after the system's Python has changed.
"""
