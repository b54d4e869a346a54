/* Linked into the static programs, so that the C library uses only its built-in sources. The others in nsswitch.conf are shared
   libraries, which crash a static program. Our own code asks `getent` for accounts; this also covers the look-ups of libraries. */
#define _GNU_SOURCE
#include <nss.h>
#include <spawn.h>
#include <stddef.h>

static const char *const ONLY_FILES[] = {
    "aliases", "ethers", "group", "gshadow", "initgroups", "netgroup", "networks",
    "passwd", "protocols", "publickey", "rpc", "services", "shadow",
};

__attribute__((constructor)) static void configure_sources(void)
{
    __nss_configure_lookup("hosts", "files dns");
    for (size_t index = 0; index < sizeof ONLY_FILES / sizeof *ONLY_FILES; index++)
        __nss_configure_lookup(ONLY_FILES[index], "files");
}

/* Rust's standard library refers to this function weakly, which doesn't make the linker take it from a static library. Without
   it, each command that has a working directory is started with a full `fork` instead of `posix_spawn`. */
__attribute__((used)) static int (*const KEEP_ADDCHDIR)(posix_spawn_file_actions_t *, const char *) =
    posix_spawn_file_actions_addchdir_np;
