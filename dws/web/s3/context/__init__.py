"""What every S3 operation works with: its request, its response and the cluster."""
