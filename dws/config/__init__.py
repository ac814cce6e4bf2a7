"""The one way to change the configuration. Start with changing.py.

The client's methods, and through them the commands, the console and S3, only compute the records that they
want. So does `dws.declared` for a file.
"""
