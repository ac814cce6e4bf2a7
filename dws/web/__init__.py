"""The front ends `sites`, `s3` and `console`, what they share, and the `gateway` process that joins them."""
