// Adds READ_DELAY_MS to every blocking read of a process, when it is loaded with LD_PRELOAD. A node
// finds cached pages with preadv2(RWF_NOWAIT), and calls pread only for those that are on the disk.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static struct timespec delay;

__attribute__((constructor)) static void read_delay(void) {
    delay.tv_nsec = atol(getenv("READ_DELAY_MS")) * 1000000;
}

ssize_t pread64(int descriptor, void *buffer, size_t length, off64_t offset) {
    nanosleep(&delay, NULL);
    return syscall(SYS_pread64, descriptor, buffer, length, offset);
}
