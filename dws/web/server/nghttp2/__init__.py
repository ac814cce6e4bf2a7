"""A binding to the system's nghttp2 library, which implements HTTP/2."""
