"""The dashboard, the Prometheus metrics, and the traffic counters behind them."""
