/* Replaces the wall clock with DATE. Timers use other clocks, and keep running. */
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now)
{
    if (clock != CLOCK_REALTIME)
        return syscall(SYS_clock_gettime, clock, now);

    *now = (struct timespec){.tv_sec = DATE};
    return 0;
}
