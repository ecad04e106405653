/* hardware_faults.py preloads this library. While the file MARK exists, each flush takes DELAY_US longer. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

static int flush(long call, int file) {
    if (!access(MARK, F_OK)) usleep(DELAY_US);
    return syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }
int fdatasync(int file) { return flush(SYS_fdatasync, file); }
int syncfs(int file) { return flush(SYS_syncfs, file); }
