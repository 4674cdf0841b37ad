/* For LD_PRELOAD: adds the seconds in the file YEAR_CLOCK (8 bytes) to the clocks of a process.
 *
 * The monotonic clock moves with the wall clock, because retention distrusts a wall clock that jumps alone. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

static const volatile int64_t *ahead_seconds;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void start(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    ahead_seconds = mmap(NULL, 8, PROT_READ, MAP_SHARED, open(getenv("YEAR_CLOCK"), O_RDONLY), 0);
    if (ahead_seconds == MAP_FAILED) abort();
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock_gettime(clock, time);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC)) time->tv_sec += *ahead_seconds;
    return result;
}

/* Rust's timed waits give the kernel an absolute deadline, which has to be moved back. */
long syscall(long number, long a, long b, long c, long d, long e, long f) {
    struct timespec deadline;
    if (number == SYS_futex && ((int)b & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && d != 0) {
        deadline = *(struct timespec *)d;
        deadline.tv_sec -= *ahead_seconds;
        if (deadline.tv_sec < 0) deadline.tv_sec = 0;
        d = (long)&deadline;
    }
    return real_syscall(number, a, b, c, d, e, f);
}
