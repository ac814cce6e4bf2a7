"""What a balancer does about the web servers that a rebuild of its catalog did not read."""
