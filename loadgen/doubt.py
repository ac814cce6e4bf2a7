"""The path under which programs import what set the pace of a run; it is in loadgen/reports."""

from loadgen.reports.doubt import *  # noqa: F403
