"""The certificate authorities that a client trusts, and the explanations of TLS failures."""

import os
import ssl
from functools import lru_cache
from pathlib import Path
from typing import Final

from dws.errors import ConfigError, DwsError, Unreachable
from dws.runtime.tls_client import WRONG_NAME_CODES, client_context

_WRONG_NAME: Final = "use the name in the gateway's --public-url or --hostname, and see `dws cert ls`"
_WRONG_TIME: Final = "check this computer's clock, and run `dws cert ls` on a host"
#: The remedies for OpenSSL's X509_V_ERR codes that another authority would not cure.
_REMEDIES: Final = {9: _WRONG_TIME, 10: _WRONG_TIME, **dict.fromkeys(WRONG_NAME_CODES, _WRONG_NAME)}
_NOT_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


def tls_context() -> ssl.SSLContext:
    """Return a context with the system's roots, or with those in SSL_CERT_FILE and SSL_CERT_DIR."""
    # gevent replaces the class, and a context from before its patch would block all greenlets.
    return _load(ssl.SSLContext, os.environ.get("SSL_CERT_FILE", ""), os.environ.get("SSL_CERT_DIR", ""))


@lru_cache(maxsize=1)  # parsing a system's roots can take 0.1 s
def _load(_kind: type[ssl.SSLContext], _file: str, _folders: str) -> ssl.SSLContext:
    return client_context()


def tls_error(url: str, error: ssl.SSLError) -> DwsError | None:
    """Return the explanation of a failed TLS handshake, or None if the failure may be temporary."""
    if isinstance(error, ssl.SSLCertVerificationError):
        _load.cache_clear()  # the user may install the authority while this program runs
        cause = error.verify_message.removesuffix(".")
        remedy = _REMEDIES.get(error.verify_code) or _authority_remedy()
        return ConfigError(f"cannot verify the certificate of {url}: {cause}; {remedy}")
    if error.reason == "TLSV1_UNRECOGNIZED_NAME":
        return ConfigError(f"{url} has no certificate for that name; {_WRONG_NAME}")
    if error.reason == "TLSV1_ALERT_INTERNAL_ERROR":  # this is how Caddy refuses an unknown name
        text = f"no answer from {url}: it may have no certificate for that name; {_WRONG_NAME}"
        return Unreachable(text, address=url)
    if error.reason in _NOT_TLS:
        text = f"no answer from {url}: the reply is not TLS; check the URL's scheme and port"
        return Unreachable(text, address=url)
    return None


def _authority_remedy() -> str:
    # OpenSSL skips a file or a folder that it cannot read, and does not say so.
    if file := os.environ.get("SSL_CERT_FILE"):
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(file)
        except ssl.SSLError:
            return f"SSL_CERT_FILE names {file!r}, which holds no certificate in PEM format"
        except OSError as error:
            return f"SSL_CERT_FILE names {file!r}, which cannot be read: {error.strerror}"
    for folder in filter(None, os.environ.get("SSL_CERT_DIR", "").split(os.pathsep)):
        if not any(Path(folder).glob("*.0")):
            return f"SSL_CERT_DIR names {folder!r}, which is missing or needs `openssl rehash`"
    return "set SSL_CERT_FILE to trust your own certificate authority"
