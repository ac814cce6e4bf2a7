"""A client for etcd's JSON gateway, through which high-availability balancers share their log."""

from dws.stores.etcd.address import NO_PEERS, EtcdAddress, parse_etcd_address
from dws.stores.etcd.store import Etcd

__all__ = ["NO_PEERS", "Etcd", "EtcdAddress", "parse_etcd_address"]
