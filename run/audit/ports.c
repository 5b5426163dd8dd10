/* The ports that the spec names, and those on which the run's processes listen, from /proc. */
#include <arpa/inet.h>
#include <dirent.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "run/audit/findings.h"
#include "jobs/launch/launch.h"
#include "lib/net/net.h"

enum { SOCKETS_MAX = 4096, ANCESTORS_MAX = 32 };
enum { COLUMN_ADDRESS = 1, COLUMN_STATE = 3, COLUMN_INODE = 9, COLUMNS }; /* of /proc/net/tcp */
#define LISTENS "0A"

struct search {
    struct audit *a;
    unsigned processes, unreadable, local, count;
    unsigned long inode[SOCKETS_MAX]; /* forks share their sockets */
};

static bool has_open(pid_t pid, const char *target)
{
    char path[64], link[PATH_BYTES];
    bool found = false;
    snprintf(path, sizeof path, "/proc/%d/fd", (int)pid);
    DIR *d = opendir(path);
    if (!d)
        return false;
    for (const struct dirent *e; !found && (e = readdir(d));) {
        ssize_t n = readlinkat(dirfd(d), e->d_name, link, sizeof link);
        found = n == (ssize_t)strlen(target) && memcmp(link, target, (size_t)n) == 0;
    }
    closedir(d);
    return found;
}

/* Whether the process has the run's lock or a log open for writing. Each process of a run has, or
 * descends from one that has. A person who follows a log only reads it. */
static bool writes_to_run(const struct audit *a, pid_t pid)
{
    char path[64], link[PATH_BYTES];
    bool found = false;
    size_t top = strlen(a->run.path);
    snprintf(path, sizeof path, "/proc/%d/fd", (int)pid);
    DIR *d = opendir(path);
    if (!d)
        return false;
    for (const struct dirent *e; !found && (e = readdir(d));) {
        struct stat st;
        ssize_t n = readlinkat(dirfd(d), e->d_name, link, sizeof link - 1);
        link[MAX(n, (ssize_t)0)] = '\0';
        found = strncmp(link, a->run.path, top) == 0 && link[top] == '/' &&
                (strstr(link + top, "/state/lock") || strstr(link + top, "/log/")) &&
                fstatat(dirfd(d), e->d_name, &st, AT_SYMLINK_NOFOLLOW) == 0 && st.st_mode & S_IWUSR;
    }
    closedir(d);
    return found;
}

static bool belongs(const struct audit *a, pid_t pid)
{
    char name[32];
    for (unsigned i = 0; pid > 0 && i < ANCESTORS_MAX; i++, pid = process_parent(pid, name))
        if (writes_to_run(a, pid))
            return true;
    return false;
}

/* Decodes "0100007F:1F90", with words in this machine's byte order. True: it is loopback. */
static bool address_of(const char *column, char out[ADDRESS_BYTES])
{
    uint32_t words[4] = {0};
    char host[INET6_ADDRSTRLEN] = "", digits[9], port[8];
    size_t length = strcspn(column, ":"), count = MIN(length / 8, ARRAY_LEN(words));
    for (size_t i = 0; i < count; i++) {
        snprintf(digits, sizeof digits, "%.8s", column + 8 * i);
        words[i] = (uint32_t)strtoul(digits, NULL, 16);
    }
    inet_ntop(count == 1 ? AF_INET : AF_INET6, words, host, sizeof host);
    snprintf(port, sizeof port, "%u",
             (uint16_t)strtoul(column + length + (column[length] != 0), NULL, 16));
    host_join("", host, port, out, ADDRESS_BYTES);
    return strncmp(host, "127.", 4) == 0 || strcmp(host, "::1") == 0 ||
           strncmp(host, "::ffff:127.", 11) == 0;
}

/* Whether it is a coordinator, an agent or a server. The libraries of workers open other ports. */
static bool has_only_tls(pid_t pid)
{
    char path[64], words[PATH_BYTES] = "";
    snprintf(path, sizeof path, "/proc/%d/cmdline", (int)pid);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    bool known = fread(words, 1, sizeof words - 2, f) > 0;
    fclose(f);
    const char *role = words + strlen(words) + 1;
    return known && strcmp(basename(words), "viaduct") == 0 &&
           (strcmp(role, "coordinator") == 0 || strcmp(role, "agent") == 0 ||
            strcmp(role, "ps") == 0);
}

static void judge_socket(struct search *s, pid_t pid, char *const column[COLUMNS])
{
    char link[64], address[ADDRESS_BYTES], name[32] = "";
    unsigned long inode = strtoul(column[COLUMN_INODE], NULL, 10);
    for (unsigned i = 0; i < s->count; i++)
        if (s->inode[i] == inode)
            return;
    snprintf(link, sizeof link, "socket:[%lu]", inode);
    if (!has_open(pid, link))
        return;
    if (s->count < SOCKETS_MAX)
        s->inode[s->count++] = inode;
    process_parent(pid, name);
    bool local = address_of(column[COLUMN_ADDRESS], address), tls = has_only_tls(pid);
    s->local += local;
    finding_add(s->a, local || tls ? FINDING_NOTE : FINDING_ATTENTION,
                "Process %d (%s) listens on %s. %s", (int)pid, name, address,
                local ? "Only users of this machine can reach it."
                : tls ? "Other machines can reach it, and need a certificate or a token of the run."
                      : "Other machines can reach it, and it may need no password. Close it with a "
                        "firewall.");
}

static bool read_table(struct search *s, pid_t pid, const char *table)
{
    char path[64], line[512];
    snprintf(path, sizeof path, "/proc/%d/net/%s", (int)pid, table);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    while (fgets(line, sizeof line, f)) {
        char *column[COLUMNS], *rest = NULL;
        unsigned n = 0;
        while (n < COLUMNS && (column[n] = strtok_r(n ? NULL : line, " ", &rest)))
            n++;
        if (n == COLUMNS && strcmp(column[COLUMN_STATE], LISTENS) == 0)
            judge_socket(s, pid, column);
    }
    fclose(f);
    return true;
}

static void check_processes(struct audit *a)
{
    struct search s = {.a = a};
    DIR *all = opendir("/proc");
    for (const struct dirent *e; all && (e = readdir(all));) {
        pid_t pid = (pid_t)strtol(e->d_name, NULL, 10);
        if (pid == getpid() || !belongs(a, pid))
            continue;
        s.processes++;
        s.unreadable += !read_table(&s, pid, "tcp");
        (void)read_table(&s, pid, "tcp6"); /* a machine may have no IPv6 */
    }
    if (all)
        closedir(all);
    if (!s.processes)
        finding_add(a, FINDING_UNCHECKED,
                    "No process of the run was found on this machine. To see the ports that it "
                    "opens, audit it while it runs.");
    else if (s.unreadable || !s.count)
        finding_add(a, FINDING_UNCHECKED, "The ports of some processes could not be listed.");
    else if (s.local == s.count)
        finding_add(
            a, FINDING_PASSED,
            "None of the run's %u processes on this machine has a TCP port for other machines.",
            s.processes);
}

static void tell_setting(struct audit *a, const char *what, const char *name, const char *address)
{
    if (address)
        finding_add(
            a, FINDING_NOTE, "The settings put %s%s on %s, with TLS%s.", what, name, address,
            strcmp(address + strlen(address) - 2, ":0") == 0 ? " (0 is any free port)" : "");
}

void audit_check_ports(struct audit *a)
{
    const struct job_spec *spec = a->spec;
    if (!spec->coordinator_door)
        tell_setting(a, "the coordinator", "", spec->listen);
    for (unsigned i = 0; i < spec->site_count; i++)
        tell_setting(a, "the gateway of site ", spec->sites[i].name, spec->sites[i].door);
    if (spec->metrics && http_is_loopback(spec->metrics))
        finding_add(a, FINDING_NOTE,
                    "The settings put the metrics on %s, without TLS. All users of that machine "
                    "can read them.",
                    spec->metrics);
    else
        tell_setting(a, "the metrics", "", spec->metrics);
    check_processes(a);
    for (unsigned i = 0; i < spec->site_count; i++)
        if (spec->sites[i].via != VIA_LOCAL)
            finding_add(a, FINDING_UNCHECKED,
                        "Site %s may use other machines. To see their ports, audit the run there.",
                        spec->sites[i].name);
}
