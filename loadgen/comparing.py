"""The path under which programs import the comparison of reports; it is in loadgen/reports."""

from loadgen.reports.comparing import *  # noqa: F403
