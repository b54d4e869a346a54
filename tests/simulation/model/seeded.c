/* Preloaded into the process of one simulation.
 *
 * The order of hash maps, the choices of tokio, `rand` and `uuid` all begin with getrandom(). So a seed for
 * that one function repeats them all, and the shipped programs need neither a fixed hasher nor an unstable
 * feature of tokio. */
#include <signal.h>
#include <stdlib.h>
#include <sys/types.h>

ssize_t getrandom(void *buffer, size_t length, unsigned int flags) {
    /* For each thread, because those of the test harness draw numbers at any time. */
    static __thread unsigned short state[3];
    static __thread int is_seeded;
    (void)flags;

    if (!is_seeded) {
        const char *text = getenv("QM_SIMULATED_SEED");
        unsigned long long seed = text ? strtoull(text, NULL, 10) : 0;
        for (int part = 0; part < 3; part++) {
            state[part] = (unsigned short)(seed >> (16 * part));
        }
        is_seeded = 1;
    }

    for (size_t index = 0; index < length; index++) {
        ((unsigned char *)buffer)[index] = (unsigned char)(nrand48(state) >> 23);
    }
    return (ssize_t)length;
}

/* No real power failure has to be survived. */
int fsync(int file) {
    (void)file;
    return 0;
}

int fdatasync(int file) {
    return fsync(file);
}

/* A limit on the size of files stands for a full disk, and must not end the process. */
__attribute__((constructor)) static void ignore_file_limit(void) {
    signal(SIGXFSZ, SIG_IGN);
}
