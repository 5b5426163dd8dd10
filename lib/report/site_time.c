/* `site_time` of an unchanged program: how long each site was there, and how much of that went into
 * steps that count. RUN/state/site-time/SITE has the first, and then a row for each step. */
#include <dirent.h>
#include <fcntl.h>
#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/report/whole.h"

#define FOLDER "%s/state/site-time"
enum { PATH_BYTES = PATH_MAX + 2 * NAME_MAX, HEAD_BYTES = sizeof(double) };

struct row {
    uint64_t step;
    double total_s; /* of all rows up to this one */
    float step_s;
    uint32_t start; /* of the site's ranks */
};

static int open_book(const char *run_dir, const char *site, int flags)
{
    char path[PATH_BYTES];
    const int length = snprintf(path, sizeof path, FOLDER "/%s", run_dir, site);
    int fd = open(path, flags | O_CLOEXEC, 0600);
    if (fd >= 0 || !(flags & O_CREAT) || length >= PATH_BYTES)
        return fd;
    path[length - (int)strlen(site)] = '\0';
    return mkdir(path, 0700) < 0 ? -1 : open_book(run_dir, site, flags);
}

static off_t offset_of(off_t row)
{
    return HEAD_BYTES + row * (off_t)sizeof(struct row);
}

static off_t count_rows(int fd)
{
    struct stat st;
    return fstat(fd, &st) < 0 || st.st_size < HEAD_BYTES
               ? 0
               : (st.st_size - HEAD_BYTES) / (off_t)sizeof(struct row);
}

/* Reads the last of so many rows. */
static struct row row_at(int fd, off_t count)
{
    struct row r;
    return count > 0 && pread(fd, &r, sizeof r, offset_of(count - 1)) == sizeof r ? r
                                                                                  : (struct row){0};
}

static double present_s(int fd)
{
    double seconds = 0;
    return pread(fd, &seconds, sizeof seconds, 0) == sizeof seconds ? seconds : 0;
}

/* Removes the rows after that step. Returns the number of rows that stay. */
static off_t cut(int fd, uint64_t step)
{
    off_t low = 0, high = count_rows(fd);
    if (row_at(fd, high).step <= step)
        return high;
    while (low < high) {
        const off_t middle = (low + high + 1) / 2;
        if (row_at(fd, middle).step <= step)
            low = middle;
        else
            high = middle - 1;
    }
    (void)!ftruncate(fd, offset_of(low));
    return low;
}

void site_time_add_presence(const char *run_dir, const char *site, double seconds)
{
    const int fd = open_book(run_dir, site, O_RDWR | O_CREAT);
    if (fd < 0)
        return;
    seconds += present_s(fd);
    (void)!pwrite(fd, &seconds, sizeof seconds, 0);
    close(fd);
}

/* Appends the times of steps to a site's book. Times get lost while the coordinator restarts, or if
 * the steps are very fast. Such steps count as the faster of their neighbours. */
void site_time_add_steps(const char *run_dir, const char *site, uint32_t start,
                         const struct timed_step *steps, unsigned count)
{
    const int fd = count && steps->step ? open_book(run_dir, site, O_RDWR | O_CREAT) : -1;
    if (fd < 0)
        return;
    const off_t kept = cut(fd, steps->step - 1);
    struct row last = row_at(fd, kept), *rows = calloc(count, sizeof *rows);
    size_t used = 0;
    CHECK(rows != NULL);
    for (const struct timed_step *t = steps; t < steps + count; t++) {
        if (t->step <= last.step || !isfinite(t->seconds) || t->seconds < 0)
            continue;
        const double untold =
                         last.step && last.start == start ? (double)(t->step - last.step - 1) : 0,
                     untold_s = untold * (double)fminf(last.step_s, t->seconds);
        last = rows[used++] =
            (struct row){t->step, last.total_s + untold_s + (double)t->seconds, t->seconds, start};
    }
    (void)!pwrite(fd, rows, used * sizeof *rows, offset_of(kept));
    free(rows);
    close(fd);
}

void site_time_go_back(const char *run_dir, uint64_t step)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, FOLDER, run_dir);
    DIR *all = opendir(path); /* a site that has left the spec may return */
    if (!all)
        return;
    for (const struct dirent *e; (e = readdir(all));) {
        const int fd = open_book(run_dir, e->d_name, O_RDWR);
        if (fd >= 0)
            cut(fd, step), close(fd);
    }
    closedir(all);
}

static FILE *open_periods(const char *run_dir, const char *site, const char *suffix)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/state/machines/%s.%s", run_dir, site, suffix);
    return fopen(path, "re");
}

/* Returns how long Viaduct has held a machine for the site. SITE.held has a line "BEGIN END" for
 * each period that is over, and SITE.since the beginning of an open one. */
static double held_s(const char *run_dir, const char *site)
{
    char line[80], *rest = NULL;
    double seconds = 0;
    FILE *f = open_periods(run_dir, site, "since");
    double since_s = f && fgets(line, sizeof line, f) ? strtod(line, NULL) : 0;
    if (f)
        (void)fclose(f);
    f = open_periods(run_dir, site, "held");
    while (f && fgets(line, sizeof line, f)) {
        const double begin_s = strtod(line, &rest);
        seconds += fdim(strtod(rest, NULL), begin_s);
        since_s = fabs(begin_s - since_s) < 1e-3 ? 0 : since_s; /* a crash has left that file */
    }
    if (f)
        (void)fclose(f);
    return seconds + (since_s > 0 ? fdim((double)time(NULL), since_s) : 0);
}

static json_t *rounded(double value)
{
    return json_real(round(value * 1e3) / 1e3);
}

static json_t *time_of(const char *run_dir, const char *site)
{
    const int fd = open_book(run_dir, site, O_RDONLY);
    const double counted_s = row_at(fd, count_rows(fd)).total_s, paid_s = held_s(run_dir, site),
                 seconds = paid_s > 0 ? paid_s : present_s(fd);
    if (fd >= 0)
        close(fd);
    return seconds > 0 ? json_pack("{s:o, s:o, s:o}", "seconds", rounded(fmax(seconds, counted_s)),
                                   "counted_seconds", rounded(counted_s), "counted_share",
                                   rounded(fmin(counted_s / seconds, 1)))
                       : NULL;
}

bool report_add_site_time(const char *run_dir, json_t *all)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, FOLDER, run_dir);
    DIR *books = all ? opendir(path) : NULL;
    if (!books)
        return false;
    json_t *times = json_object();
    const json_t *sites = json_object_get(json_object_get(all, "world"), "sites");
    for (size_t i = 0; i < json_array_size(sites); i++) {
        const char *site = json_string_value(json_object_get(json_array_get(sites, i), "name"));
        if (site)
            json_object_set_new(times, site, time_of(run_dir, site));
    }
    for (const struct dirent *e; (e = readdir(books));) /* sites that have left the spec */
        if (*e->d_name != '.' && !json_object_get(times, e->d_name))
            json_object_set_new(times, e->d_name, time_of(run_dir, e->d_name));
    closedir(books);
    const bool is_new = !json_equal(times, json_object_get(all, "site_time"));
    json_object_set_new(all, "site_time", times);
    return is_new;
}
