"""The TLS settings of every client that verifies a server by its certificate authority."""

import os
import ssl
from pathlib import Path
from typing import Final

#: macOS keeps a copy of its roots here. The Python from python.org comes with none.
_MACOS_ROOTS: Final = Path("/etc/ssl/cert.pem")
#: OpenSSL's X509_V_ERR codes for a certificate that lacks the expected host name or IP address.
WRONG_NAME_CODES: Final = (62, 64)


def client_context(ca_file: str | Path | None = None, ca_pem: str = "") -> ssl.SSLContext:
    """Return a new context that trusts the given authorities, or else the system's. Raises OSError.

    SSL_CERT_FILE and SSL_CERT_DIR replace the system's authorities.
    """
    context = ssl.create_default_context(cafile=ca_file or None, cadata=ca_pem or None)
    # With this default of Python 3.13, an authority from a plain `openssl req -x509` is invalid, because it
    # lacks optional extensions. Browsers, curl and Go accept it.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    is_chosen = ca_file or ca_pem or os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR")
    if not (is_chosen or context.cert_store_stats()["x509"]) and _MACOS_ROOTS.is_file():
        context.load_verify_locations(_MACOS_ROOTS)
    return context
