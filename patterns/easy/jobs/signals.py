"""An earlier import path of `patterns.easy.signals`."""

from patterns.easy.signals import signals_can_raise, stopping_on_signal

__all__ = ["signals_can_raise", "stopping_on_signal"]
