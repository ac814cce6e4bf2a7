"""The HTTPS settings that the HTTP gateway and the S3 gateway share."""

from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from msgspec import Struct

LETS_ENCRYPT: Final = "https://acme-v02.api.letsencrypt.org/directory"
HTTP_PORT: Final = 80
HTTPS_PORT: Final = 443
NO_PORT: Final = -1


class HttpsSettings(Struct, frozen=True, kw_only=True):
    """How a gateway serves HTTPS, apart from its certificate files.

    Attributes:
        is_https: True if the gateway's main port speaks TLS.
        acme: The contact address for the certificate authority. If it is "", the gateway orders nothing.
        acme_directory: The authority's directory URL, or "" for Let's Encrypt.
        acme_ca: A PEM file with the roots for the authority's own HTTPS.
        redirect_port: The plain HTTP port that redirects to HTTPS, or NO_PORT.
    """

    is_https: bool = False
    acme: str = ""
    acme_directory: str = ""
    acme_ca: Path | None = None
    redirect_port: int = NO_PORT

    @property
    def directory(self) -> str:
        return self.acme_directory or LETS_ENCRYPT

    @property
    def has_other_authority(self) -> bool:
        """True if the ACME server is neither Let's Encrypt nor its staging server."""
        return not (urlsplit(self.directory).hostname or "").endswith(".letsencrypt.org")
