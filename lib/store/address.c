/* Addresses of stores, and their form for rclone. */
#include <ctype.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/store/private.h"

static const struct scheme {
    const char *prefix, *backend;
} SCHEMES[] = {
    {"s3://", ":s3:"}, {"gs://", ":gcs:"}, {"az://", ":azureblob:"}, {"rclone://", NULL}};

static const struct scheme *scheme_of(const char *text)
{
    for (unsigned i = 0; i < ARRAY_LEN(SCHEMES); i++)
        if (strncmp(text, SCHEMES[i].prefix, strlen(SCHEMES[i].prefix)) == 0)
            return &SCHEMES[i];
    return NULL;
}

bool store_is_address(const char *text)
{
    /* also "s3:bucket", and the "s3:/bucket" that libraries for paths make of an address */
    for (unsigned i = 0; i < ARRAY_LEN(SCHEMES); i++)
        if (strncmp(text, SCHEMES[i].prefix, strlen(SCHEMES[i].prefix) - 2) == 0)
            return true;
    return path_is_url(text);
}

static int check_path(const char *path, struct err *err)
{
    while (path[strspn(path, "/")]) {
        size_t n = strcspn(++path, "/");
        if (n <= 2 && strspn(path, ".") == n)
            return err_set(err, ERR_USAGE, "a store's address must not contain //, /./ or /../");
        path += n;
    }
    return 0;
}

int store_check_address(const char *text, struct err *err)
{
    const struct scheme *s = scheme_of(text);
    if (!s)
        return err_set(err, ERR_USAGE,
                       "a store's address is s3://BUCKET/PATH, gs://BUCKET/PATH, "
                       "az://CONTAINER/PATH or rclone://REMOTE/PATH");
    const char *rest = text + strlen(s->prefix), *path = rest + strcspn(rest, "/");
    if (strpbrk(rest, "@?&") || strcspn(rest, ":,=") < (size_t)(path - rest))
        return err_set(err, ERR_USAGE,
                       "a store's address must not contain credentials, a port or options; put "
                       "them into the environment or into rclone's configuration");
    if (!isalnum((unsigned char)*rest))
        return err_set(err, ERR_USAGE, "a store's address needs the name of a %s after %s",
                       s->backend ? "bucket" : "remote", s->prefix);
    if (strlen(text) >= STORE_ADDRESS_BYTES)
        return err_set(err, ERR_USAGE, "a store's address has at most %d characters",
                       STORE_ADDRESS_BYTES - 1);
    for (const char *c = rest; *c; c++)
        if (!isalnum((unsigned char)*c) && !strchr("/._-+=:", *c))
            return err_set(err, ERR_USAGE,
                           "a store's address may contain only letters, digits and / . _ - + = :");
    bool absolute = !s->backend && strncmp(path, "//", 2) == 0;
    return check_path(path + absolute, err);
}

int store_join(const char *address, const char *name, char out[STORE_ADDRESS_BYTES],
               struct err *err)
{
    TRY(store_check_address(address, err));
    int n = (int)strlen(address);
    while (address[n - 1] == '/')
        n--;
    if (snprintf(out, STORE_ADDRESS_BYTES, "%.*s%s%s", n, address, *name ? "/" : "", name) >=
        STORE_ADDRESS_BYTES)
        return err_set(err, ERR_USAGE, "the address %.80s... is too long", address);
    return 0;
}

int store_remote(const char *address, char out[REMOTE_BYTES], struct err *err)
{
    TRY(store_check_address(address, err));
    const struct scheme *s = scheme_of(address);
    const char *rest = address + strlen(s->prefix);
    int n = (int)strcspn(rest, "/");
    if (s->backend)
        (void)snprintf(out, REMOTE_BYTES, "%s%s", s->backend, rest);
    else
        (void)snprintf(out, REMOTE_BYTES, "%.*s:%s", n, rest, rest + n + (rest[n] == '/'));
    return 0;
}
