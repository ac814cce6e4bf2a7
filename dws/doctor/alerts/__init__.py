"""Alerts: their receivers (`control.py`), when they are sent (`watching/`), and how (`courier.py`)."""
