"""Released functions and classes that dws no longer uses, kept for the programs that import them.

`dws.moved` maps their released import paths to this package. No other part of dws imports it.
"""
