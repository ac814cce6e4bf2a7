"""`dws serve proxy`: an ASGI app that forwards its requests to one HTTP server, the "upstream".

upstream.py and translate.py decide where a request goes and what it contains. The other modules do the I/O.
"""
