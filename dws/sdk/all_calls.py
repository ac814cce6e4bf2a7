"""The groups of client methods, joined into one class."""

from dws.bulk.claim import BulkCalls
from dws.bulk.undo.calls import UndoCalls
from dws.bulk.uploads import UploadCalls
from dws.sdk.certificate_calls import CertificateCalls
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.password_calls import PasswordCalls
from dws.sdk.proxy_calls import ProxyCalls
from dws.sdk.version_calls import VersionCalls


class AllCalls(
    BulkCalls, CertificateCalls, ConfigCalls, PasswordCalls, ProxyCalls, UndoCalls, UploadCalls, VersionCalls
):
    """The coroutines behind both the blocking client and the asyncio client."""
