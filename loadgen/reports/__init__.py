"""What is said of a run: conclusions, doubts, comparisons, as text, JSON and HTML. Pure.

record.py is what a run leaves, analysis.py draws the conclusions, and report.py joins the two as JSON.
"""

from loadgen.reports.report import Report
from loadgen.reports.text import to_text

__all__ = ["Report", "to_text"]
