"""The receivers of alerts (`control.py`), and the delivery of messages to them (`courier.py`)."""
