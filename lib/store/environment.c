/* The variables that rclone gets, and how its messages lose the credentials among them. */
#include <ctype.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/store/private.h"

#define VARIABLE_BYTES 1024

/* The user's own value of each comes first. from: variables of the cloud's tools that give the
 * value. A named remote gets no setting of a backend, which would override its configuration. */
static const struct setting {
    const char *scheme, *name, *value, *from[2];
} SETTINGS[] = {
    {"", "RCLONE_CONTIMEOUT", "10s", {0}},
    {"", "RCLONE_TIMEOUT", "60s", {0}},
    {"", "RCLONE_RETRIES", "1", {0}},
    {"", "RCLONE_LOW_LEVEL_RETRIES", "3", {0}},
    {"", "RCLONE_BUFFER_SIZE", "2M", {0}},
    {"", "GOMEMLIMIT", "150MiB", {0}},
    {"s3:", "RCLONE_S3_ENV_AUTH", "true", {0}},
    {"s3:", "RCLONE_S3_NO_CHECK_BUCKET", "true", {0}},
    /* A pass over the file only for a label. Each request still has its checksum. */
    {"s3:", "RCLONE_S3_DISABLE_CHECKSUM", "true", {0}},
    /* rclone reads a file twice unless it sends it in parts. */
    {"s3:", "RCLONE_S3_UPLOAD_CUTOFF", "1M", {0}},
    /* With KMS, the ETag of a large file does not follow from its parts. */
    {"s3:", "RCLONE_S3_USE_MULTIPART_ETAG", "false", {0}},
    {"s3:", "RCLONE_S3_ENDPOINT", NULL, {"AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"}},
    {"s3:", "RCLONE_S3_REGION", NULL, {"AWS_REGION", "AWS_DEFAULT_REGION"}},
    {"gs:", "RCLONE_GCS_ENV_AUTH", "true", {0}},
    {"gs:", "RCLONE_GCS_NO_CHECK_BUCKET", "true", {0}},
    {"gs:", "RCLONE_GCS_BUCKET_POLICY_ONLY", "true", {0}},
    {"az:", "RCLONE_AZUREBLOB_NO_CHECK_CONTAINER", "true", {0}},
    {"az:", "RCLONE_AZUREBLOB_UPLOAD_CONCURRENCY", "4", {0}},
    {"az:", "RCLONE_AZUREBLOB_ACCOUNT", NULL, {"AZURE_STORAGE_ACCOUNT"}},
    {"az:", "RCLONE_AZUREBLOB_KEY", NULL, {"AZURE_STORAGE_KEY"}},
};

static const char *value_of(const char *name)
{
    const char *value = name ? getenv(name) : NULL;
    return value && *value ? value : NULL;
}

static bool begins(const char *text, const char *start)
{
    return strncmp(text, start, strlen(start)) == 0;
}

/* Whether a variable would make rclone log credentials, change its output, or hide files. */
static bool is_dropped(const char *variable)
{
    static const char *const starts[] = {
        "DUMP",    "VERBOSE",     "QUIET",    "LOG_",     "USE_JSON_LOG", "SYSLOG",  "PROGRESS",
        "STATS",   "INTERACTIVE", "DRY_RUN",  "INCLUDE",  "EXCLUDE",      "FILTER",  "FILES_FROM",
        "MIN_AGE", "MAX_AGE",     "MIN_SIZE", "MAX_SIZE", "MAX_DEPTH",    "IGNORE_", "RC="};
    for (unsigned i = 0; begins(variable, "RCLONE_") && i < ARRAY_LEN(starts); i++)
        if (begins(variable + strlen("RCLONE_"), starts[i]))
            return true;
    return false;
}

static bool apply(const struct setting *s, const char *address, char out[VARIABLE_BYTES])
{
    const char *value = s->value;
    for (unsigned i = 0; !value && i < ARRAY_LEN(s->from); i++)
        value = value_of(s->from[i]);
    return value && begins(address, s->scheme) && !getenv(s->name) &&
           snprintf(out, VARIABLE_BYTES, "%s=%s", s->name, value) > 0;
}

char **rclone_environment(const char *address)
{
    bool endpoint = value_of("RCLONE_S3_ENDPOINT") || value_of("AWS_ENDPOINT_URL_S3") ||
                    value_of("AWS_ENDPOINT_URL");
    bool azure_key = value_of("AZURE_STORAGE_KEY") || value_of("RCLONE_AZUREBLOB_KEY") ||
                     value_of("RCLONE_AZUREBLOB_SAS_URL");
    const struct setting derived[] = {
        {"s3:", "RCLONE_S3_PROVIDER", endpoint ? "Other" : "AWS", {0}},
        {"az:", "RCLONE_AZUREBLOB_ENV_AUTH", azure_key ? NULL : "true", {0}}};
    size_t count = 0, n = 0, more = ARRAY_LEN(SETTINGS) + ARRAY_LEN(derived);
    while (environ[count])
        count++;
    char **env = calloc(1, (count + more + 1) * sizeof *env + more * VARIABLE_BYTES);
    if (!env)
        return NULL;
    for (size_t i = 0; i < count; i++)
        if (!is_dropped(environ[i]))
            env[n++] = environ[i];
    char *text = (char *)(env + count + more + 1);
    for (size_t i = 0; i < more; i++, text += VARIABLE_BYTES)
        if (apply(i < ARRAY_LEN(derived) ? &derived[i] : &SETTINGS[i - ARRAY_LEN(derived)], address,
                  text))
            env[n++] = text;
    return env;
}

static void mask_variables(char *line)
{
    static const char *const words[] = {"KEY", "SECRET", "TOKEN", "PASS", "SAS", "CONNECTION"};
    for (char **v = environ; *v; v++) {
        size_t name_length = strcspn(*v, "=");
        const char *value = *v + name_length + ((*v)[name_length] == '=');
        for (unsigned i = 0; strlen(value) >= 6 && i < ARRAY_LEN(words); i++)
            if (memmem(*v, name_length, words[i], strlen(words[i])))
                for (char *at = line; (at = strstr(at, value)); at += strlen(value))
                    memset(at, '*', strlen(value));
    }
}

/* Cuts from each URL the user, which may have a password, and the query, which may be signed. */
static void cut_urls(char *line)
{
    for (char *url = line; (url = strstr(url, "://"));) {
        url += 3;
        char *query = url + strcspn(url, "? \""), *end = url + strcspn(url, " \"");
        memmove(query, end, strlen(end) + 1);
        const char *user_end = memrchr(url, '@', (size_t)(query - url));
        if (user_end)
            memmove(url, user_end + 1, strlen(user_end + 1) + 1);
    }
}

const char *rclone_cause(char *log)
{
    size_t n = strlen(log);
    while (n && isspace((unsigned char)log[n - 1]))
        log[--n] = '\0';
    mask_variables(log);
    /* The last entry sums up. Each begins with its date, and may have several lines. */
    char *entry = log;
    for (char *at = log; (at = strchr(at, '\n')); at++)
        if (strspn(at + 1, "0123456789/") == 10)
            entry = at + 1;
    for (char *c = entry; *c; c++)
        if (!isprint((unsigned char)*c))
            *c = ' ';
    cut_urls(entry);
    static const char *const preambles[] = {
        "NOTICE: ", "CRITICAL: ", "last error was: ", "HostID: , ", "api error "};
    for (unsigned i = 0; i < ARRAY_LEN(preambles); i++) {
        char *at = strstr(entry, preambles[i]);
        entry = at ? at + strlen(preambles[i]) : entry;
    }
    return entry;
}
