"""The path under which programs import a report and its JSON; it is in loadgen/reports."""

from loadgen.reports.report import *  # noqa: F403
