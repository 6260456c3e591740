/* Preloaded into one node (LD_PRELOAD): fakes its wall clock and makes its fsync calls fail. The test controls it through a file of four
 * 64-bit integers, which both map and which is read at every call:
 *
 *   0  nanoseconds to add to the wall clock
 *   1  not 0: fsync and fdatasync fail with EIO
 *   2  number of reads of the faked wall clock
 *   3  number of failed syncs
 *
 * Monotonic clocks are not changed, as on a machine whose wall clock is set.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t none[4];
static volatile int64_t *controls = none;

__attribute__((constructor)) static void map(void) {
    const char *path = getenv("CHAOS_SHIM");
    int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *at = mmap(NULL, sizeof none, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (at != MAP_FAILED) controls = at;
}

int clock_gettime(clockid_t clock, struct timespec *t) {
    int64_t add = controls[0];
    int (*real)(clockid_t, struct timespec *) = NULL;
    static int (*found)(clockid_t, struct timespec *);
    if (!found) found = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    real = found;
    int result = real ? real(clock, t) : (int)syscall(SYS_clock_gettime, clock, t);
    if (result != 0 || add == 0 || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)) return result;
    __atomic_fetch_add(&controls[2], 1, __ATOMIC_RELAXED);
    int64_t ns = (int64_t)t->tv_sec * 1000000000LL + t->tv_nsec + add;
    t->tv_sec = ns / 1000000000LL;
    t->tv_nsec = ns % 1000000000LL;
    return 0;
}

int gettimeofday(struct timeval *restrict t, void *restrict zone) {
    (void)zone;
    struct timespec now;
    if (clock_gettime(CLOCK_REALTIME, &now) != 0) return -1;
    t->tv_sec = now.tv_sec;
    t->tv_usec = now.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *t) {
    struct timespec now = {0, 0};
    clock_gettime(CLOCK_REALTIME, &now);
    if (t) *t = now.tv_sec;
    return now.tv_sec;
}

/* The kernel compares a deadline with the true wall clock. Without this correction, a thread whose clock is behind would never sleep.
 * A monotonic clock counts from the boot, so a deadline after 1990 is one of the wall clock. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    static int (*real)(pthread_cond_t *, pthread_mutex_t *, const struct timespec *);
    if (!real) real = (int (*)(pthread_cond_t *, pthread_mutex_t *, const struct timespec *))dlsym(RTLD_NEXT, "pthread_cond_timedwait");

    struct timespec true_deadline = *deadline;
    if (deadline->tv_sec > 631152000) true_deadline.tv_sec -= controls[0] / 1000000000LL;
    return real(condition, mutex, &true_deadline);
}

static int failed(void) {
    if (controls[1] == 0) return 0;
    __atomic_fetch_add(&controls[3], 1, __ATOMIC_RELAXED);
    errno = EIO;
    return 1;
}

int fsync(int fd) { return failed() ? -1 : (int)syscall(SYS_fsync, fd); }

int fdatasync(int fd) { return failed() ? -1 : (int)syscall(SYS_fdatasync, fd); }
