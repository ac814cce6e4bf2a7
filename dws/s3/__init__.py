"""The S3 door: buckets are prefixes, objects are pages. It keeps nothing, so any number may run.

A request comes from door.py, which decides whether it is let in, to operations.py.
"""
