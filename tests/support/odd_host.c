/* Plays a host that sleeps, or whose disk hangs, for a process that loads this with LD_PRELOAD.
 *
 * ODD_HOST names a file that holds a `struct host`. A test rewrites it in place while the process runs. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct host {
    int64_t monotonic_offset; /* in seconds */
    int64_t wall_offset;      /* also that of the time since boot */
    int64_t is_disk_hung;
};

static const struct host ordinary;
static const volatile struct host *host = &ordinary;

__attribute__((constructor)) static void map_host(void) {
    const char *path = getenv("ODD_HOST");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return;

    void *mapped = mmap(NULL, sizeof *host, PROT_READ, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED) host = mapped;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");

    int result = real(clock, time);
    if (clock == CLOCK_MONOTONIC) time->tv_sec += host->monotonic_offset;
    if (clock == CLOCK_REALTIME || clock == CLOCK_BOOTTIME) time->tv_sec += host->wall_offset;
    return result;
}

/* Rust waits on a futex until a time of the monotonic clock, which the kernel reads without the offset. */
long syscall(long number, ...) {
    static long (*real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");

    long words[6];
    va_list arguments;
    va_start(arguments, number);
    for (int index = 0; index < 6; index++) words[index] = va_arg(arguments, long);
    va_end(arguments);

    struct timespec deadline;
    if (number == SYS_futex && (words[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && words[3]) {
        deadline = *(const struct timespec *)words[3];
        deadline.tv_sec -= host->monotonic_offset;
        words[3] = (long)&deadline;
    }
    return real(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}

static int sync_once_disk_answers(long number, int file) {
    while (host->is_disk_hung) usleep(20000);
    return (int)syscall(number, file);
}

int fsync(int file) { return sync_once_disk_answers(SYS_fsync, file); }

int fdatasync(int file) { return sync_once_disk_answers(SYS_fdatasync, file); }
