"""Runs a program on Linux as if on another system: `python other_system.py darwin|win32 PROGRAM ARGUMENT...`

The program, `dws` and `patterns` import changed copies of modules such as `os` and `sys`. Other libraries
keep the originals, because they have their own ports. Paths keep Linux's syntax.
"""

import asyncio
import builtins
import errno
import fcntl
import mimetypes
import os
import re
import resource
import runpy
import select
import signal
import stat
import sys
import time
import unicodedata
import warnings
from types import ModuleType, SimpleNamespace

import zmq

#: The names that typeshed and Python's documentation give only to Linux, as regular expressions.
LINUX_ONLY = {
    "os": r"eventfd.* EFD_.* memfd_create MFD_.* fdatasync pipe2 posix_f.* POSIX_FADV_.* splice pidfd_open"
    r" copy_file_range getrandom .*xattr sched_.et(affinity|scheduler|param) SCHED_(BATCH|IDLE)"
    r" O_(DIRECT|NOATIME|PATH|TMPFILE)",
    "select": r"epoll EPOLL.* POLLRDHUP",
    "signal": r"SIG(PWR|POLL|RT.*) sigtimedwait sigwaitinfo pidfd_send_signal",
    "time": r"CLOCK_(BOOTTIME|TAI)",
    "fcntl": r"F_[GS]ET(SIG|PIPE_SZ)",
    "socket": r"SO_PEERCRED TCP_(CORK|KEEPIDLE|QUICKACK|USER_TIMEOUT)",
}
#: The other names that Python 3.11 lacks on Windows.
UNIX_ONLY = {
    "os": r"p(read|write)v? (read|write)v [gs]et_blocking [gs]ete?[ug]id getgroups [fl]?chown fchmod .*fork"
    r" f?pathconf sysconf f?statvfs .*etpg(rp|id) killpg setsid sched_.* SCHED_.* sendfile sync uname mkfifo"
    r" getloadavg lockf nice WNOHANG O_(ASYNC|CLOEXEC|DIRECTORY|D?SYNC|NOCTTY|NOFOLLOW|NONBLOCK)",
    "select": r"poll POLL.* PIPE_BUF",
    "signal": r"SIG(?!(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN)$).* alarm pause pthread_.* setitimer sigwait",
    "time": r"CLOCK_.* clock_.* tzset",
    "socket": r"AF_UNIX SO_REUSEPORT MSG_DONTWAIT (send|recv)_fds",
}
UNIX_MODULES = ("fcntl", "grp", "pty", "pwd", "resource", "termios", "tty", "uvloop")
O_BINARY = 1 << 30

#: The changed modules by name. None stands for a missing one.
copies = {}


class ChangedModule(ModuleType):
    def __init__(self, name, missing="", /, **replaced):
        super().__init__(name)
        self._original = __import__(name)
        self._missing = re.compile("|".join(missing.split()))
        vars(self).update(replaced)

    def __getattr__(self, name):
        if self._missing.fullmatch(name):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(self._original, name)


def import_copy(name, globals=None, locals=None, fromlist=(), level=0, original=builtins.__import__):
    importer = (globals or {}).get("__name__", "").partition(".")[0]
    if name not in copies or importer not in ("dws", "patterns", "__main__"):
        return original(name, globals, locals, fromlist, level)
    if copies[name] is None:
        raise ModuleNotFoundError(f"No module named {name!r}")
    return copies[name]


def refuse(code, *path):
    raise OSError(code, os.strerror(code), *path)


def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        refuse(errno.ENOENT, arguments[0])


def ignore_case(fold):
    """Make `stat` and `replace` find an existing file under every name with the same `fold`."""
    real_stat, real_replace = os.stat, os.replace

    def existing(path):
        if isinstance(path, int) or os.path.lexists(path):
            return path
        folder, name = os.path.split(os.path.abspath(os.fsdecode(path)))
        names = os.listdir(folder) if os.access(f"{folder}/", os.R_OK) else ()
        return next((f"{folder}/{it}" for it in names if fold(it) == fold(name)), path)

    os.stat = lambda path, **options: real_stat(existing(path), **options)
    os.replace = lambda source, target: real_replace(source, existing(target))


def imitate_macos():
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard_limit))

    def setrlimit(kind, limits):
        if limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        resource.setrlimit(kind, (min(limits[0], hard_limit), hard_limit))

    copies["resource"] = ChangedModule(
        "resource", setrlimit=setrlimit, getrlimit=lambda kind: (resource.getrlimit(kind)[0], 2**63 - 1)
    )
    ignore_case(lambda name: unicodedata.normalize("NFD", name.casefold()))


def require_sockets(*descriptors):
    for each in descriptors:
        kind = stat.S_IFMT(os.fstat(each if isinstance(each, int) else each.fileno()).st_mode)
        # libzmq's descriptors are sockets on Windows, but eventfds here, which have no file type.
        if kind not in (stat.S_IFSOCK, 0):
            refuse(errno.ENOTSOCK)


def windows_select(readers, writers, errors, timeout_s=None):
    if not (readers or writers or errors):
        refuse(errno.EINVAL)
    require_sockets(*readers, *writers, *errors)
    return select.select(readers, writers, errors, timeout_s)


def windows_set_wakeup_fd(descriptor, **options):
    if descriptor != -1:
        require_sockets(descriptor)
    return signal.set_wakeup_fd(descriptor, **options)


def windows_open(path, flags, mode=0o777):
    if os.path.isdir(path):
        refuse(errno.EACCES, path)
    # The built-in `open` passes O_CLOEXEC to its opener here, and O_BINARY on Windows.
    assert flags & (O_BINARY | os.O_CLOEXEC) or not flags & os.O_CREAT, f"{path} would be written as text"
    return os.open(path, flags & ~O_BINARY, mode | 0o666)


def windows_fsync(descriptor):
    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
        refuse(errno.EBADF)
    os.fsync(descriptor)


def windows_locking(descriptor, mode, _length):
    assert os.lseek(descriptor, 0, os.SEEK_CUR) == 0, "locks at different positions do not exclude each other"
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | mode)
    except BlockingIOError:
        refuse(errno.EACCES)


def protect_open_files(event, arguments):
    for path in arguments[: {"os.rename": 2, "os.remove": 1}.get(event, 0)]:
        for descriptor in os.listdir("/dev/fd"):
            try:
                is_open = os.readlink(f"/dev/fd/{descriptor}") == os.path.abspath(path)
            except FileNotFoundError:
                continue  # it was closed meanwhile
            if is_open and sys._getframe(1).f_globals["__name__"] != "tempfile":
                refuse(errno.EACCES, path)


class ProactorLikeLoop(asyncio.SelectorEventLoop):
    add_reader = asyncio.AbstractEventLoop.add_reader
    remove_reader = asyncio.AbstractEventLoop.remove_reader
    add_writer = asyncio.AbstractEventLoop.add_writer
    add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler


def imitate_windows():
    copies["stat"] = ChangedModule("stat", IO_REPARSE_TAG_MOUNT_POINT=0xA0000003)
    copies["ctypes"] = ChangedModule("ctypes", "CDLL")  # CDLL(None) fails there
    copies["msvcrt"] = SimpleNamespace(locking=windows_locking, LK_LOCK=0, LK_NBLCK=fcntl.LOCK_NB)
    copies.update(dict.fromkeys(UNIX_MODULES))
    vars(copies["os"]).update(name="nt", O_BINARY=O_BINARY, open=windows_open, fsync=windows_fsync)
    copies["select"].select = windows_select
    copies["signal"].set_wakeup_fd = windows_set_wakeup_fd
    copies["time"].monotonic = lambda: int(time.monotonic() * 64) / 64
    asyncio.events.new_event_loop = ProactorLikeLoop
    zmq.has = lambda feature, has=zmq.has: feature != "ipc" and has(feature)
    mimetypes.add_type("text/plain", ".css")  # installed programs put such types into the registry
    import click.core

    click.core.os = ChangedModule("os", name="nt")  # makes click expand wildcards
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(encoding="cp1252", errors=stream.errors, newline="\r\n")
    # With `-X warn_default_encoding`, this fails any code that would read or write a file as cp1252.
    warnings.filterwarnings("error", category=EncodingWarning, module="dws|patterns")
    sys.addaudithook(protect_open_files)
    ignore_case(str.upper)


def main():
    _, system, *sys.argv[:] = sys.argv
    copies["sys"] = ChangedModule("sys", platform=system)
    for name, missing in LINUX_ONLY.items():
        copies[name] = ChangedModule(name, f"{missing} {UNIX_ONLY.get(name, '') * (system == 'win32')}")
    warnings.simplefilter("ignore", EncodingWarning)
    {"darwin": imitate_macos, "win32": imitate_windows}[system]()
    sys.addaudithook(hide_proc)
    builtins.__import__ = import_copy
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
