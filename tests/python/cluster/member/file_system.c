/* Makes every path look as if it were on the file system FILE_SYSTEM_TYPE, which refuses to change a socket's mode. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

int statfs64(const char *path, struct statfs64 *status) {
    int result = syscall(SYS_statfs, path, status);
    status->f_type = strtoul(getenv("FILE_SYSTEM_TYPE"), NULL, 0);
    return result;
}

int statfs(const char *path, struct statfs *status) { return statfs64(path, (struct statfs64 *)status); }

int chmod(const char *path, mode_t mode) {
    struct stat status;
    if (stat(path, &status) == 0 && S_ISSOCK(status.st_mode)) {
        errno = EINVAL;
        return -1;
    }
    return fchmodat(AT_FDCWD, path, mode, 0);
}
