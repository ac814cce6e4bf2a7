"""The certificate authority of a managed etcd, which every host derives for itself from the key file.

Its key depends on the cluster's identity, which a key rotation keeps, and on the id of the etcd, so that the
members of a former etcd are refused. The certificates are valid at any time: every host can issue new ones,
so an expiry would protect nothing, and a wrong clock would stop the cluster.

As a program, this module reads a JSON list of the arguments of `issue`, and prints the result as JSON.
"""

import json
import sys
from typing import Final

from dws.auth.private_authority import ALWAYS, PrivateAuthority

_PURPOSE: Final = "dws etcd certificate authority 1"


def issue(identity_secret: str, etcd_id: str, address: str) -> tuple[str, str]:
    """Return two PEM texts: the authority's certificate, and a certificate for `address` with its key."""
    authority = PrivateAuthority(f"{identity_secret} {etcd_id}", _PURPOSE, "O=dws etcd authority")
    return authority.root(), "".join(authority.issue(address, ALWAYS, is_client=True))


if __name__ == "__main__":
    json.dump(issue(*json.load(sys.stdin)), sys.stdout)
