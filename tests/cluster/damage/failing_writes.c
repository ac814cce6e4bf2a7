/* A library for LD_PRELOAD. While the file $FAILING_WRITES_FLAG exists, each write to the file system of
 * $FAILING_WRITES_VOLUME fails with EIO. A failing device cannot do this, because the page cache takes the data. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

static const char *flag;
static struct stat volume;

__attribute__((constructor)) static void configure(void) {
    if (getenv("FAILING_WRITES_VOLUME") && !stat(getenv("FAILING_WRITES_VOLUME"), &volume))
        flag = getenv("FAILING_WRITES_FLAG");
}

static int fails(int fd) {
    struct stat file;
    int before = errno;
    int is_failing = flag && !fstat(fd, &file) && file.st_dev == volume.st_dev && !access(flag, F_OK);
    errno = is_failing ? EIO : before;
    return is_failing;
}

#define WRAP(type, failure, name, parameters, ...)            \
    type name parameters {                                    \
        static type(*real) parameters;                        \
        if (!real) real = dlsym(RTLD_NEXT, #name);            \
        return fails(fd) ? failure : real(__VA_ARGS__);       \
    }

WRAP(ssize_t, -1, write, (int fd, const void *data, size_t size), fd, data, size)
WRAP(ssize_t, -1, writev, (int fd, const struct iovec *parts, int count), fd, parts, count)
WRAP(ssize_t, -1, pwrite, (int fd, const void *data, size_t size, off_t at), fd, data, size, at)
WRAP(ssize_t, -1, pwrite64, (int fd, const void *data, size_t size, off_t at), fd, data, size, at)
WRAP(ssize_t, -1, pwritev64v2, (int fd, const struct iovec *parts, int count, off_t at, int flags),
     fd, parts, count, at, flags)
WRAP(int, -1, ftruncate64, (int fd, off_t size), fd, size)
WRAP(int, EIO, posix_fallocate64, (int fd, off_t at, off_t size), fd, at, size)
