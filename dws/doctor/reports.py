"""What `dws doctor` and `dws host ls` print, in the form in which a gateway sends it to an administrator."""

from typing import Generic, TypeVar

from msgspec import Struct

from dws.doctor.rules.findings import Diagnosis
from dws.host.overview.listing import HostEntry, HostListing
from dws.logs.reading import LogPage
from dws.protocol.messages import Error


class DoctorReport(Struct):
    """`hosts` is empty if the hosts were not checked, and None without hosts."""

    diagnosis: Diagnosis
    server_count: int
    page_count: int
    hosts: list[HostEntry] | None = None


Report = TypeVar("Report", bound=DoctorReport | HostListing | LogPage | str)


class Answer(Struct, Generic[Report], omit_defaults=True):
    """A gateway's name, with either a report or an error. The HTTP status is sent before the checks end."""

    gateway: str
    report: Report | None = None
    error: Error | None = None
