"""A client for etcd's JSON gateway, through which high-availability balancers share their log."""
