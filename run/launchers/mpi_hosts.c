/* The files are RUN/state/gang-SITE.call, .host.RANK, .place.RANK and .ended.RANK. Each begins with
 * the name of its MPI job, so that those of an earlier job never count.
 *
 * The supervisor numbers the hosts and chooses their addresses, before anything listens. Host names
 * are the last choice, because they often lead to the loopback interface. */
#include "run/launchers/mpi_hosts.h"

#include <arpa/inet.h>
#include <errno.h>
#include <ifaddrs.h>
#include <limits.h>
#include <net/if.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"

#define ANSWER_S 120 /* NFS may cache for 60 s that a file is missing */
#define LOOK_MS 20
#define LINE_BYTES 2048

/* ---- the spec ---- */
static bool is_loopback(const char *address)
{
    return address && (strncmp(address, "127.", 4) == 0 || strncmp(address, "[::1]:", 6) == 0 ||
                       strncmp(address, "localhost:", 10) == 0);
}

int mpi_hosts_check(const struct job_spec *spec, struct err *err)
{
    /* The spec of each run directory spells the default out. The coordinator replaces it. */
    if (is_loopback(spec->listen) && strcmp(spec->listen, "127.0.0.1:0") != 0)
        return err_set(err, ERR_USAGE,
                       "this MPI job has several hosts, but coordinator.listen is %s, which only "
                       "the first one reaches; remove it, or write coordinator.listen=0.0.0.0%s",
                       spec->listen, strrchr(spec->listen, ':'));
    for (unsigned i = 0; i < spec->site_count; i++)
        if (is_loopback(spec->sites[i].door))
            return err_set(
                err, ERR_USAGE,
                "this MPI job has several hosts, but the gateway of site '%s' is %s, which "
                "only the first one reaches; write an address of that host",
                spec->sites[i].name, spec->sites[i].door);
    return 0;
}

/* ---- the files ---- */
static void path_of(const struct mpi_roll *roll, const char *kind, unsigned rank, char *out)
{
    snprintf(out, PATH_MAX, "%s/state/gang-%s.%s.%u", roll->dir, roll->site, kind, rank);
}

static int write_line(const struct mpi_roll *roll, const char *kind, unsigned rank,
                      const char *line, struct err *err)
{
    char path[PATH_MAX], text[LINE_BYTES + 200];
    path_of(roll, kind, rank, path);
    int n = snprintf(text, sizeof text, "%.159s\n%s", roll->world, line);
    return fs_publish_file(&fs_real, path, text, (size_t)n, err);
}

static bool read_line(const struct mpi_roll *roll, const char *kind, unsigned rank,
                      char out[LINE_BYTES])
{
    char path[PATH_MAX], world[162];
    path_of(roll, kind, rank, path);
    snprintf(world, sizeof world, "%.159s\n", roll->world);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    bool ours = fgets(out, LINE_BYTES, f) && strcmp(out, world) == 0 && fgets(out, LINE_BYTES, f);
    (void)fclose(f);
    return ours;
}

/* ---- this host ---- */
static unsigned count_bits(const void *mask, size_t bytes)
{
    unsigned bits = 0;
    for (size_t i = 0; i < bytes; i++)
        bits += (unsigned)__builtin_popcount(((const uint8_t *)mask)[i]);
    return bits;
}

static const void *address_in(const struct sockaddr *a, int family)
{
    const void *any = a;
    if (family == AF_INET)
        return &((const struct sockaddr_in *)any)->sin_addr;
    return &((const struct sockaddr_in6 *)any)->sin6_addr;
}

/* Gives the interface's address and prefix. False: no other host can use it. */
static bool describe_interface(const struct ifaddrs *i, int family, struct mpi_interface *out)
{
    if (!i->ifa_addr || !i->ifa_netmask || i->ifa_addr->sa_family != family ||
        !(i->ifa_flags & IFF_RUNNING) || i->ifa_flags & IFF_LOOPBACK ||
        !inet_ntop(family, address_in(i->ifa_addr, family), out->address, sizeof out->address))
        return false;
    out->prefix_bits = count_bits(address_in(i->ifa_netmask, family), family == AF_INET ? 4 : 16);
    return strncmp(out->address, "169.254.", 8) != 0 && strncmp(out->address, "fe80:", 5) != 0;
}

static size_t describe_interfaces(char *out, size_t size)
{
    static const int families[] = {AF_INET, AF_INET6};
    struct ifaddrs *all;
    struct mpi_interface found;
    size_t n = 0;
    unsigned count = 0;
    if (getifaddrs(&all) < 0) /* then the host's name must do */
        return 0;
    for (unsigned k = 0; k < ARRAY_LEN(families); k++)
        for (const struct ifaddrs *i = all; i && count < MPI_INTERFACES_MAX; i = i->ifa_next)
            if (describe_interface(i, families[k], &found)) {
                n +=
                    (size_t)snprintf(out + n, size - n, " %s/%u", found.address, found.prefix_bits);
                count++;
            }
    freeifaddrs(all);
    return n;
}

static int describe_host(char out[LINE_BYTES], struct err *err)
{
    char boot[40] = "", name[65] = "";
    struct stat network = {0};
    struct mpi_host parsed;
    const char *wanted = launch_variables_read().host_address;
    FILE *f = fopen("/proc/sys/kernel/random/boot_id", "re");
    if (f && !fgets(boot, sizeof boot, f))
        boot[0] = '\0';
    if (f)
        (void)fclose(f);
    (void)stat("/proc/self/ns/net", &network);
    if (gethostname(name, sizeof name - 1) < 0)
        return err_errno(err, errno, "cannot find the name of this machine");
    size_t n = (size_t)snprintf(out, LINE_BYTES, "%.*s+%llu %s %.200s", (int)strcspn(boot, "\n"),
                                boot, (unsigned long long)network.st_ino, *name ? name : "unnamed",
                                wanted ? wanted : "-");
    n += describe_interfaces(out + n, LINE_BYTES - n);
    snprintf(out + n, LINE_BYTES - n, "\n");
    return mpi_host_parse(out, &parsed)
               ? 0
               : err_set(err, ERR_USAGE,
                         "VIADUCT_HOST_ADDRESS is '%.80s' on host '%s'; both must be one word",
                         wanted ? wanted : "", name);
}

/* ---- a rank ---- */
int mpi_hosts_answer(const struct mpi_roll *roll, unsigned rank, bool *answered, struct err *err)
{
    char line[LINE_BYTES];
    if (*answered || !read_line(roll, "call", 0, line))
        return 0;
    *answered = true;
    TRY(describe_host(line, err));
    return write_line(roll, "host", rank, line, err);
}

int mpi_hosts_place(const struct mpi_roll *roll, unsigned rank, struct mpi_place *out,
                    struct err *err)
{
    char line[LINE_BYTES], *address = line;
    if (read_line(roll, "place", rank, line))
        out->host_index = (unsigned)strtoul(line, &address, 10);
    if (address == line || *address != ' ')
        return err_set(err, ERR_TEMPORARY, "%s/state does not say which host rank %u is on",
                       roll->dir, rank);
    snprintf(out->address, sizeof out->address, "%.*s", (int)strcspn(address + 1, "\n"),
             address + 1);
    return 0;
}

int mpi_hosts_say_ended(const struct mpi_roll *roll, unsigned rank, unsigned incarnation,
                        struct err *err)
{
    char line[16];
    snprintf(line, sizeof line, "%u\n", incarnation);
    return write_line(roll, "ended", rank, line, err);
}

unsigned mpi_hosts_ended(const struct mpi_roll *roll, unsigned rank)
{
    char line[LINE_BYTES];
    return read_line(roll, "ended", rank, line) ? (unsigned)strtoul(line, NULL, 10) : 0;
}

/* ---- the supervisor ---- */
/* Whether our parent is still rank 0, which has started the supervisor, and may end before it. */
static bool world_lives(void)
{
    const char *process = launch_variables_read().mpi_world_process;
    return process && strtol(process, NULL, 10) == getppid();
}

static int collect(const struct mpi_roll *roll, unsigned ranks, uint32_t limit_s,
                   struct mpi_host *of_rank, struct err *err)
{
    char line[LINE_BYTES];
    uint64_t until_ms = clock_now_ms() + limit_s * 1000ULL;
    TRY(write_line(roll, "call", 0, "describe your host\n", err));
    for (unsigned r = 0; r < ranks;) {
        if (read_line(roll, "host", r, line) && mpi_host_parse(line, &of_rank[r]))
            r++;
        else if (!world_lives())
            return err_set(err, ERR_TEMPORARY, "the MPI job ended before rank %u was ready", r);
        else if (clock_now_ms() < until_ms)
            nanosleep(&(struct timespec){0, LOOK_MS * 1000000L}, NULL);
        else
            return err_set(err, ERR_TEMPORARY,
                           "rank %u of this MPI job has not found the run directory within %u s; "
                           "all hosts must see %s under this path, so choose a --dir on a shared "
                           "file system; if the host is only slow, raise coordinator.start_seconds",
                           r, limit_s, roll->dir);
    }
    return 0;
}

static int assign(const struct mpi_roll *roll, unsigned ranks, const struct mpi_host *of_rank,
                  char address[MPI_HOST_BYTES], struct err *err)
{
    struct mpi_place place[RANKS_MAX];
    char line[LINE_BYTES];
    unsigned hosts = mpi_places(of_rank, ranks, place);
    for (unsigned r = 0; r < ranks; r++) {
        snprintf(line, sizeof line, "%u %.127s\n", place[r].host_index, place[r].address);
        TRY(write_line(roll, "place", r, line, err));
    }
    snprintf(address, MPI_HOST_BYTES, "%s", place[0].address);
    (void)fprintf(stderr,
                  "viaduct run: the MPI job has %u hosts; the run listens for them at %s "
                  "(VIADUCT_HOST_ADDRESS sets another address)\n",
                  hosts, address);
    for (unsigned r = 0, next = 1; r < ranks; r++)
        if (place[r].host_index == next) {
            (void)fprintf(stderr, "viaduct run: host %s uses %s\n", of_rank[r].name,
                          place[r].address);
            next++;
        }
    return 0;
}

int mpi_hosts_call(const char *dir, const char *site, unsigned ranks, uint32_t start_s,
                   char address[MPI_HOST_BYTES], struct err *err)
{
    const struct launch_variables told = launch_variables_read();
    const struct mpi_roll roll = {dir, site, told.mpi_world};
    address[0] = '\0';
    if (!site || !told.mpi_world || !told.mpi_world_spread.set)
        return 0;
    if (ranks < 1 || ranks > RANKS_MAX)
        return err_set(err, ERR_USAGE, "an MPI job can have at most %d ranks", RANKS_MAX);
    struct mpi_host *of_rank = calloc(ranks, sizeof *of_rank);
    CHECK(of_rank != NULL);
    int rc = collect(&roll, ranks, start_s ? start_s : ANSWER_S, of_rank, err);
    if (rc == 0)
        rc = assign(&roll, ranks, of_rank, address, err);
    free(of_rank);
    return rc;
}
