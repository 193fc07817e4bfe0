// For LD_PRELOAD: pauses tierkeep's background threads at random, as an overloaded machine does.
// A test that depends on their order then fails often. `make test-delays` builds and uses it.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/random.h>
#include <time.h>

static int is_background_thread(void) {
    char name[16] = "";
    prctl(PR_GET_NAME, name);
    return strstr(name, "tierkeep-") == name || strstr(name, "tokio") == name;
}

static unsigned random_below(unsigned end) {
    unsigned number = 0;
    return getrandom(&number, sizeof number, 0) < 0 ? 0 : number % end;
}

static void maybe_pause(unsigned per_thousand) {
    int saved = errno;
    if (random_below(1000) < per_thousand && is_background_thread()) {
        unsigned ms_max = random_below(8) == 0 ? 300 : 50;
        struct timespec pause = {.tv_nsec = random_below(ms_max) * 1000000L};
        nanosleep(&pause, NULL);
    }
    errno = saved;
}

// Each of these functions takes at most three integers or pointers, which are passed in registers.
#define PAUSE_AROUND(function, before, after)   \
    long function(long a, long b, long c) {     \
        static long (*real)(long, long, long);  \
        if (!real)                              \
            real = dlsym(RTLD_NEXT, #function); \
        maybe_pause(before);                    \
        long result = real(a, b, c);            \
        maybe_pause(after);                     \
        return result;                          \
    }

PAUSE_AROUND(pthread_setname_np, 0, 150) // A thread names itself at its start.
PAUSE_AROUND(fdatasync, 30, 0)
PAUSE_AROUND(flock, 50, 0)
PAUSE_AROUND(fsync, 30, 0)
PAUSE_AROUND(ftruncate64, 150, 0)
PAUSE_AROUND(mkdir, 15, 0)
PAUSE_AROUND(open64, 8, 0)
PAUSE_AROUND(opendir, 4, 0)
PAUSE_AROUND(rename, 30, 0)
PAUSE_AROUND(rmdir, 30, 0)
PAUSE_AROUND(symlink, 40, 0)
PAUSE_AROUND(unlink, 30, 0)
