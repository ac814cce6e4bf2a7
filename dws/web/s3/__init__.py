"""A stateless S3 gateway: buckets are path prefixes and objects are pages. Any number of gateways may run."""
