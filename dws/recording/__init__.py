"""What happens to a machine, written down so that the simulator can play it again.

frames.py has the format, recorder.py what is written when. The file is dws/nodes/recording.py.
"""
