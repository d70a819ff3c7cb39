// Adds 1 ms to every blocking read of a process, when it is loaded with LD_PRELOAD. A node finds
// cached pages with preadv2(RWF_NOWAIT), and calls pread only for those that are on the disk.
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

ssize_t pread64(int descriptor, void *buffer, size_t length, off64_t offset) {
    nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
    return syscall(SYS_pread64, descriptor, buffer, length, offset);
}
