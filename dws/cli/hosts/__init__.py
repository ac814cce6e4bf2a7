"""`dws host`: run a host, and add and remove hosts."""
