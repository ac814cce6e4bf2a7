"""Hands the connections for bulk work to another process, so that visitors do not wait behind them."""
