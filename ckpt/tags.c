/* Finds the tag of an encrypted file. A copy of a program's folder has thousands of files, so one
 * listing serves them all. It is only a hint: a name counts if the file is there now. */
#include <dirent.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "ckpt/files.h"

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct dirent **listed; /* of the last folder, sorted */
static int listed_count;

static void take_lock(void)
{
    pthread_mutex_lock(&lock);
}

static void release_lock(void)
{
    pthread_mutex_unlock(&lock);
}

static void guard_forks(void)
{
    CHECK(pthread_atfork(take_lock, release_lock, release_lock) == 0);
}

static int has_tag(const struct dirent *e)
{
    return crypt_has_tag(e->d_name, NULL, NULL);
}

static int by_name(const struct dirent **a, const struct dirent **b)
{
    return strcmp((*a)->d_name, (*b)->d_name);
}

/* Copies the first of these names with that start and length. */
static bool find(struct dirent **entry, int count, const char *start, size_t length, char *out)
{
    int first = 0;
    for (int end = count; first < end;) {
        const int middle = first + (end - first) / 2;
        if (strcmp(entry[middle]->d_name, start) < 0)
            first = middle + 1;
        else
            end = middle;
    }
    for (; first < count && strncmp(entry[first]->d_name, start, strlen(start)) == 0; first++)
        if (strlen(entry[first]->d_name) == length) {
            memcpy(out, entry[first]->d_name, length + 1);
            return true;
        }
    return false;
}

static void remember(struct dirent **entry, int count)
{
    take_lock();
    while (listed_count > 0)
        free(listed[--listed_count]);
    free((void *)listed);
    listed = entry;
    listed_count = count;
    release_lock();
}

bool tags_complete(char path[PATH_MAX], const uint8_t *sha256)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    char start[PATH_MAX], dir[PATH_MAX], tag[CRYPT_TAG_BYTES + 1], *name = strrchr(path, '/') + 1;
    const size_t plain_length = strlen(name), length = plain_length + CRYPT_TAG_BYTES;
    if (strlen(path) + CRYPT_TAG_BYTES >= PATH_MAX)
        return false;
    crypt_tag(sha256, sha256, tag); /* only its first hash is known */
    snprintf(start, sizeof start, "%s%.*s", name, (int)strcspn(tag, "-"), tag);
    pthread_once(&once, guard_forks);
    take_lock();
    bool found = find(listed, listed_count, start, length, name);
    release_lock();
    if (found && access(path, F_OK) == 0)
        return true;
    name[plain_length] = '\0';
    snprintf(dir, sizeof dir, "%.*s", (int)(name - path), path);
    struct dirent **entry = NULL;
    const int count = scandir(dir, &entry, has_tag, by_name);
    found = find(entry, count, start, length, name);
    remember(entry, count);
    return found;
}
