#include "lib/base/output.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"

#define CONSENT_FILE "%s/state/output"
#define SEGMENT_PREFIX "joined-"
#define DIGITS "0123456789"

enum { TIME_BYTES = sizeof "2026-11-24T12:00:00.123Z" - 1, NUMBER_DIGITS = 8 };

static const char *const choice_words[] = {[OUTPUT_UNASKED] = "",
                                           [OUTPUT_DEFAULT] = "default",
                                           [OUTPUT_SEND] = "send",
                                           [OUTPUT_KEEP] = "keep"};

static void read_first_line(const char *path, char *out, int size)
{
    FILE *f = fopen(path, "re");
    if (!f || !fgets(out, size, f))
        out[0] = '\0';
    if (f)
        (void)fclose(f);
}

struct output_consent output_consent_read(const char *dir)
{
    char path[PATH_MAX + 32], line[64];
    (void)snprintf(path, sizeof path, CONSENT_FILE, dir);
    read_first_line(path, line, sizeof line);
    char *number = line;
    const char *word = strsep(&number, " ");
    for (unsigned i = OUTPUT_DEFAULT; number && i < ARRAY_LEN(choice_words); i++)
        if (strcmp(word, choice_words[i]) == 0)
            return (struct output_consent){(enum output_choice)i, strtoull(number, NULL, 16)};
    return (struct output_consent){OUTPUT_UNASKED, 0};
}

int output_consent_write(const char *dir, enum output_choice choice, struct err *err)
{
    char path[PATH_MAX + 32], line[64];
    uint64_t stream = 0;
    if (output_consent_read(dir).choice == choice)
        return 0;
    random_bytes(&stream, sizeof stream);
    (void)snprintf(path, sizeof path, CONSENT_FILE, dir);
    const int size = snprintf(line, sizeof line, "%s %" PRIx64 "\n", choice_words[choice], stream);
    if (choice != OUTPUT_DEFAULT)
        return fs_publish_file(&fs_real, path, line, (size_t)size, err);
    /* Another node of the site may decline at this moment. */
    const int fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644);
    if (fd < 0)
        return errno == EEXIST ? 0 : err_errno(err, errno, "cannot create %s", path);
    const bool is_written = write(fd, line, (size_t)size) == size && fsync(fd) == 0;
    const int rc = is_written ? 0 : err_errno(err, errno, "cannot write %s", path);
    close(fd);
    return rc;
}

int output_choice_parse(const char *word, enum output_choice *out, struct err *err)
{
    *out = OUTPUT_DEFAULT;
    for (unsigned i = OUTPUT_SEND; word && i < ARRAY_LEN(choice_words); i++)
        if (strcmp(word, choice_words[i]) == 0)
            *out = (enum output_choice)i;
    return !word || *out != OUTPUT_DEFAULT
               ? 0
               : err_set(err, ERR_USAGE, "--logs takes send or keep, not '%s'", word);
}

enum output_policy output_policy_of(enum output_choice choice, bool encrypts, bool has_mpirun)
{
    if (choice == OUTPUT_KEEP)
        return OUTPUT_DECLINED;
    if (has_mpirun)
        return OUTPUT_WITH_MPIRUN;
    if (choice == OUTPUT_UNASKED)
        return OUTPUT_NOT_AGREED;
    return choice == OUTPUT_DEFAULT && encrypts ? OUTPUT_ENCRYPTED : OUTPUT_SENT;
}

const char *output_policy_cause(enum output_policy policy)
{
    switch (policy) {
    case OUTPUT_DECLINED: return "it has joined with --logs keep";
    case OUTPUT_NOT_AGREED: return "it first joined with an earlier release, and has not agreed";
    case OUTPUT_ENCRYPTED: return "the run is encrypted, and logs are stored in plain";
    case OUTPUT_WITH_MPIRUN: return "mpirun has started its ranks, and prints their output";
    default: return "it ran an earlier release";
    }
}

bool output_line_put(struct writer *w, uint64_t age_ms, const char *text)
{
    if (w->size - w->pos < sizeof(uint64_t) + sizeof(uint16_t) + strlen(text))
        return false;
    put_u64(w, age_ms);
    put_str(w, text);
    return true;
}

bool output_line_get(struct reader *r, struct output_line *out)
{
    if (!reader_left(r))
        return false;
    out->age_ms = get_u64(r);
    get_str(r, out->text, sizeof out->text);
    if (r->bad)
        return false;
    text_plain(out->text);
    return true;
}

bool output_segment_parse(const char *file_name, struct output_segment *out)
{
    const char *dash = strrchr(file_name, '-'), *site = file_name + strlen(SEGMENT_PREFIX);
    if (strncmp(file_name, SEGMENT_PREFIX, strlen(SEGMENT_PREFIX)) != 0 || dash <= site ||
        (size_t)(dash - site) >= sizeof out->site)
        return false;
    const size_t rank_digits = strspn(dash + 1, DIGITS);
    const char *dot = dash + 1 + rank_digits;
    if (!rank_digits || rank_digits > NUMBER_DIGITS || *dot != '.' ||
        strspn(dot + 1, DIGITS) != NUMBER_DIGITS || strcmp(dot + 1 + NUMBER_DIGITS, ".txt") != 0)
        return false;
    (void)snprintf(out->site, sizeof out->site, "%.*s", (int)(dash - site), site);
    out->rank = (unsigned)strtoul(dash + 1, NULL, 10);
    out->number = (unsigned)strtoul(dot + 1, NULL, 10);
    return true;
}

bool output_segment_newest(const char *log_dir, const char *site, unsigned rank, unsigned *number)
{
    struct output_segment s;
    bool found = false;
    DIR *d = opendir(log_dir);
    *number = 0;
    for (const struct dirent *e; d && (e = readdir(d));)
        if (output_segment_parse(e->d_name, &s) && s.rank == rank && strcmp(s.site, site) == 0) {
            *number = MAX(*number, s.number);
            found = true;
        }
    if (d)
        closedir(d);
    return found;
}

char *output_stored_text(char *line)
{
    return output_time_parse(line) && line[TIME_BYTES] == ' ' ? line + TIME_BYTES + 1 : NULL;
}

enum output_policy output_policy_read(const char *log_dir, const char *site)
{
    char path[PATH_MAX + 100], line[16], *end = NULL;
    (void)snprintf(path, sizeof path, OUTPUT_POLICY_FILE, log_dir, site);
    read_first_line(path, line, sizeof line);
    const unsigned long number = strtoul(line, &end, 10);
    return end != line && number < OUTPUT_POLICIES ? (enum output_policy)number : OUTPUT_POLICIES;
}

uint64_t output_now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

void output_time_text(uint64_t time_ms, char out[32])
{
    struct tm tm;
    const time_t time_s = (time_t)(time_ms / 1000);
    const size_t n = strftime(out, 24, "%Y-%m-%dT%H:%M:%S", gmtime_r(&time_s, &tm));
    (void)snprintf(out + n, 8, ".%03uZ", (unsigned)(time_ms % 1000));
}

uint64_t output_time_parse(const char *text)
{
    static const char form[] = "0000-00-00T00:00:00.000Z";
    struct tm tm = {0};
    for (unsigned i = 0; i < TIME_BYTES; i++)
        if (form[i] == '0' ? text[i] < '0' || text[i] > '9' : text[i] != form[i])
            return 0;
    const char *fraction = strptime(text, "%Y-%m-%dT%H:%M:%S.", &tm);
    const time_t time_s = fraction ? timegm(&tm) : 0;
    return time_s > 0 ? (uint64_t)time_s * 1000 + strtoul(fraction, NULL, 10) : 0;
}
