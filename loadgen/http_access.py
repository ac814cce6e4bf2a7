"""What it takes to be served at a URL, a gateway's or any other: credentials, and trust in its certificate.

What lives here: both as they travel to client processes, over a pipe. What must not: connections.
"""

import ssl
from typing import Final

from msgspec import Struct

from loadgen.failure_labels import message_of
from loadgen.plan import PlanError


class Access(Struct, frozen=True):
    authorization: str = ""
    """The value of that field; for the URL's own server alone."""
    cacert: str = ""
    """A file of certificates to trust instead of the system's."""
    insecure: bool = False
    """Whether any certificate will do."""

    def tls(self) -> ssl.SSLContext:
        """PlanError if `cacert` holds no certificates."""
        try:
            context = ssl.create_default_context(cafile=self.cacert or None)
        except OSError as error:
            raise PlanError(f"{self.cacert} cannot be read as PEM certificates: {error.strerror}") from None
        if self.insecure:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


ANONYMOUS: Final = Access()


def no_answer(where: str, error: Exception) -> str:
    """One line on why no connection was made."""
    said = " ".join(f"no response from {where}: {message_of(error)}".split())
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{said}; use --cacert FILE to trust its CA, or -k to skip certificate verification"
    return said
