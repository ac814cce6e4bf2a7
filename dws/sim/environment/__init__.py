"""What simulated processes run on: their options, hosts, disks, clocks and etcd."""
