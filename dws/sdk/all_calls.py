"""The groups of client methods, joined into one class."""

from dws.bulk.claim import BulkCalls
from dws.bulk.undo.calls import UndoCalls
from dws.bulk.uploads import UploadCalls
from dws.config.calls import ChangeCalls
from dws.sdk.certificate_calls import CertificateCalls
from dws.sdk.version_calls import VersionCalls


class AllCalls(BulkCalls, CertificateCalls, ChangeCalls, UndoCalls, UploadCalls, VersionCalls):
    """The coroutines behind both the blocking client and the asyncio client."""
