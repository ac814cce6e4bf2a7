"""The path under which programs import the merging of reports; it is in loadgen/reports."""

from loadgen.reports.merging import *  # noqa: F403
