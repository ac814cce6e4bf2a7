"""The path under which programs import what is concluded from a run; it is in loadgen/reports."""

from loadgen.reports.analysis import *  # noqa: F403
