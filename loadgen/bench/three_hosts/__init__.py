"""The comparison of three dws hosts with three MinIO nodes, each in its own network namespace."""
