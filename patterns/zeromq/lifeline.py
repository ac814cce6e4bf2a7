"""Makes the kernel kill a child process when its parent exits.

The parent keeps the write end of a pipe and passes the read end to the child. However the parent exits, the
kernel closes the write end and sends SIGKILL to the child. This needs no thread and also works on a hung or
stopped child. Use it only for processes that can safely be killed.

PR_SET_PDEATHSIG is unsuitable: it fires when the parent *thread* exits, and needs code between fork and exec.
"""

import fcntl
import os
import select
import signal


def tie(fd: int) -> None:
    """Have this process killed with SIGKILL when the other end of the pipe `fd` is closed. Linux only."""
    fcntl.fcntl(fd, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_ASYNC | os.O_NONBLOCK)
    # If the other end is already closed, the kernel will not send a signal.
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    if poll.poll(0):
        os.kill(os.getpid(), signal.SIGKILL)
