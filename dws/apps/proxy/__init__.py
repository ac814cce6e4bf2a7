"""`dws serve proxy`: an ASGI app that forwards its requests to one HTTP server, the "upstream".

Start reading at app.py. translate.py decides what the upstream receives, and the other modules do the I/O.
"""
