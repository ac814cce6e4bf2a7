"""Assembles the S3 request handler. Importing this module loads all operations and their libraries."""

from dws.web.base.link import ClusterLink
from dws.web.s3.addressing import Addressing
from dws.web.s3.auth.authentication import Authenticator
from dws.web.s3.context.storage import Storage
from dws.web.s3.gateway import S3Gateway
from dws.web.s3.hosts import HostCheck
from dws.web.s3.routing import Operations
from dws.web.s3.virtual_hosts import VirtualHosts


def build_gateway(link: ClusterLink, hosts: VirtualHosts, region: str, origins: frozenset[str]) -> S3Gateway:
    """Return the handler. Without keys, it accepts browser writes only from `origins`."""
    storage = Storage(link, region)
    operations = Operations(storage, HostCheck(storage, hosts.own_hosts, hosts.is_strict))
    authenticator = Authenticator(link.keyring, storage.current_config, link.note_key_use)
    addressing = Addressing(hosts, storage.has_bucket_now)
    return S3Gateway(operations.handle, authenticator, link.transfers, addressing, origins)
