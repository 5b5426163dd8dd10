/* How a machine becomes a site: a token gets it the files of a run directory. The token
 * holds a certificate that is good for asking and for nothing else (role join), so the asking
 * itself runs over mutual TLS; what the answer may contain is a fixed table of names. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/security/secrets.h"
#include "lib/base/security/token_text.h"
#include "coordinator/coordinator.h"
#include "lib/net/net.h"

#define FILE_MAX (1u << 20)
#define CONFIGURATION_FOLLOWS UINT32_MAX /* in place of the size of a part */
#define SECRET_BYTES 32
#define OUTDATED_FILE "state/tokens/%s.outdated"

/* Last on the disk of who gets them is the one that tells that all are there. */
#define LAST 1
static const char *const files[] = {"spec.yaml", "state/job", "state/sites", "state/tls/ca.pem"};

static int path_in(char out[700], const char *dir, const char *name, const char *site,
                   struct err *err)
{
    char file[160];
    snprintf(file, sizeof file, name, site); /* names are the table's; a site is a plain word */
    return snprintf(out, 700, "%s/%s", dir, file) < 700
               ? 0
               : err_set(err, ERR_USAGE, "the path %s is too long", dir);
}

static int append_file(FILE *to, const char *path, struct err *err)
{
    void *bytes;
    size_t size;
    TRY(fs_read_file(&fs_real, path, FILE_MAX, &bytes, &size, err));
    fwrite(bytes, 1, size, to);
    free(bytes);
    return 0;
}

const char *enrol_address(const struct job_spec *spec, const char *job, char *out)
{
    bool door = spec->coordinator_door != NULL;
    snprintf(out, ADDRESS_LIMIT, "%s", spec->address ? spec->address : ADDRESS_OF_TUNNEL);
    for (uint32_t i = 0; i < spec->other_address_count; i++)
        snprintf(out + strlen(out), ADDRESS_LIMIT - strlen(out), ",%s", spec->other_addresses[i]);
    snprintf(out + strlen(out), ADDRESS_LIMIT - strlen(out), "%s%s", door ? "/coordinator." : "",
             door ? job : "");
    return out;
}

/* ---- tokens ---- */
static bool is_reusable(const struct job_spec *spec, const char *name, unsigned site)
{
    return !access_person(name) && spec->sites[site].token == TOKEN_REUSABLE;
}

static int token_text(const char *run_dir, const char *job, const struct job_spec *spec,
                      const char *site, unsigned index, const char *secret, char **out,
                      size_t *size, struct err *err)
{
    char address[ADDRESS_LIMIT];
    static const char *const parts[] = {"state/tls/ca.pem", "state/tls/join-%s.pem",
                                        "state/tls/join-%s.key"};
    char path[700];
    struct takeover took;
    struct access_entry holder;
    TRY(takeover_read(run_dir, &took, err));
    TRY(access_holder(run_dir, site, &holder, err));
    FILE *f = open_memstream(out, size);
    CHECK(f != NULL);
    fprintf(f, TOKEN_WORD " %s %s %u %s\naddress %s\n", job, site, index, secret,
            enrol_address(spec, job, address));
    if (took.leader)
        fprintf(f, "leader %u\n", took.leader);
    if (holder.role == ACCESS_SITE)
        fputs("readmits\n", f);
    if (is_reusable(spec, site, index))
        fputs("reusable\n", f);
    int rc = 0;
    for (unsigned i = 0; i < ARRAY_LEN(parts) && rc == 0; i++)
        if ((rc = path_in(path, run_dir, parts[i], site, err)) == 0)
            rc = append_file(f, path, err);
    /* A scheduler has one secret for the run and its recovery run. */
    if (rc == 0)
        rc = path_in(path, run_dir, ENROL_NEXT_DIR "/state/tokens/%s.token", site, err);
    if (rc == 0 && is_reusable(spec, site, index) && access(path, F_OK) == 0)
        rc = append_file(f, path, err);
    fclose(f);
    return rc;
}

static void hash_of(const char *secret, char hash[SHA256_HEX])
{
    uint8_t digest[SHA256_BYTES];
    sha256_of(secret, strlen(secret), digest);
    hex_of(digest, sizeof digest, hash);
}

static int refuse_token(const char *name, const char *before, const char *after, struct err *err)
{
    const char *person = access_person(name);
    return err_set(err, ERR_DENIED, "%s of %s '%s'%s; create a new one with: viaduct %s %s", before,
                   person ? "user" : "site", person ? person : name, after,
                   person ? "grant RUN --role ROLE --user" : "token RUN --site",
                   person ? person : name);
}

/* path: of what stands for it until it is used. */
static int check_secret(const char *run_dir, const char *site, const char *secret, char path[700],
                        struct err *err)
{
    char hash[SHA256_HEX];
    uint8_t differs = 0;
    void *bytes;
    size_t size;
    TRY(path_in(path, run_dir, "state/tokens/%s.sha256", site, err));
    if (fs_read_file(&fs_real, path, SHA256_HEX, &bytes, &size, err) < 0)
        return refuse_token(site, "the token", " was revoked or has already been used", err);
    hash_of(secret, hash);
    for (size_t i = 0; i < SHA256_HEX - 1; i++)
        differs |= (uint8_t)(i < size ? ((const char *)bytes)[i] ^ hash[i] : 1);
    free(bytes);
    return differs ? refuse_token(site, "this is not the newest token", "", err) : 0;
}

int enrol_check_secret(const char *run_dir, const char *site, const char *secret, struct err *err)
{
    char path[700];
    return check_secret(run_dir, site, secret, path, err);
}

/* Of the token that lies there, if it still works. Its copies must not change their kind. */
static bool unused(const char *run_dir, const char *site, bool reusable,
                   char secret[2 * SECRET_BYTES + 1])
{
    char path[700];
    void *bytes = NULL;
    size_t size;
    struct err none = ERR_INIT;
    bool there = path_in(path, run_dir, "state/tokens/%s.token", site, &none) == 0 &&
                 fs_read_file(&fs_real, path, FILE_MAX, &bytes, &size, &none) == 0 &&
                 sscanf(bytes, TOKEN_WORD " %*s %*s %*u %64s", secret) == 1 &&
                 (strstr(bytes, "\nreusable") != NULL) == reusable &&
                 check_secret(run_dir, site, secret, path, &none) == 0;
    free(bytes);
    return there;
}

static int new_secret(const char *run_dir, const char *site, char secret[2 * SECRET_BYTES + 1],
                      struct err *err)
{
    uint8_t random[SECRET_BYTES];
    char path[700];
    random_bytes(random, sizeof random);
    hex_of(random, sizeof random, secret);
    TRY(path_in(path, run_dir, "state/tls/join-%s.pem", site, err));
    unlink(path); /* it gets a certificate of its own, too */
    return 0;
}

static int make_token(const char *run_dir, const char *job, const struct job_spec *spec,
                      const char *name, unsigned site, bool another, char path[700],
                      struct err *err)
{
    char tls[700], file[700], secret[2 * SECRET_BYTES + 1], hash[SHA256_HEX], *text = NULL;
    size_t size = 0;
    if (another || !unused(run_dir, name, is_reusable(spec, name, site), secret))
        TRY(new_secret(run_dir, name, secret, err));
    TRY(path_in(tls, run_dir, "state/tls", "", err));
    TRY(identity_issue(tls, job, name, ROLE_JOIN, err));
    TRY(path_in(path, run_dir, "state/tokens", "", err));
    TRY(fs_mkdirs(&fs_real, path, err));
    TRY(fs_make_private(path, NULL, err));
    TRY(path_in(path, run_dir, "state/tokens/%s.token", name, err));
    int rc = token_text(run_dir, job, spec, name, site, secret, &text, &size, err);
    if (rc == 0)
        rc = fs_publish_secret(&fs_real, path, text, size, err);
    free(text);
    TRY(rc);
    hash_of(secret, hash);
    TRY(path_in(file, run_dir, "state/tokens/%s.sha256", name, err));
    return fs_publish_secret(&fs_real, file, hash, strlen(hash), err);
}

static int open_next(const char *dir, struct rundir *next, struct err *err)
{
    char path[700], text[20];
    uint8_t id[8];
    TRY(path_in(path, dir, "state/tls", "", err));
    TRY(fs_mkdirs(&fs_real, path, err));
    TRY(path_in(path, dir, "state/job", "", err));
    random_bytes(id, sizeof id);
    hex_of(id, sizeof id, text);
    text[2 * sizeof id] = '\n';
    if (access(path, F_OK) < 0)
        TRY(fs_publish_file(&fs_real, path, text, 2 * sizeof id + 1, err));
    TRY(rundir_look(next, dir, err));
    TRY(path_in(path, dir, "state", "", err));
    TRY(fs_make_private(path, NULL, err));
    TRY(path_in(path, dir, "state/tls", "", err));
    return identity_make_ca(path, next->job, err);
}

int enrol_make_token(const char *run_dir, const char *job, const struct job_spec *spec,
                     unsigned site, bool another, char path[700], struct err *err)
{
    char dir[700];
    struct rundir next;
    TRY(path_in(dir, run_dir, ENROL_NEXT_DIR, "", err));
    if (job_starts_recovery(spec)) {
        TRY(open_next(dir, &next, err));
        TRY(make_token(dir, next.job, spec, spec->sites[site].name, site, another, path, err));
    } else { /* a resume has taken the recovery out of the spec */
        TRY(path_in(path, dir, "state/tokens/%s.token", spec->sites[site].name, err));
        unlink(path);
    }
    return make_token(run_dir, job, spec, spec->sites[site].name, site, another, path, err);
}

uint64_t enrol_teacher_step(const struct job_spec *spec)
{
    const char *teacher = spec->recovery.teacher;
    bool is_own = teacher && strncmp(teacher, ENROL_TEACHER, strlen(ENROL_TEACHER)) == 0;
    return is_own ? strtoull(teacher + strlen(ENROL_TEACHER), NULL, 10) : 0;
}

int enrol_make_login(const char *run_dir, const char *job, const struct job_spec *spec,
                     const char *name, char path[700], struct err *err)
{
    return make_token(run_dir, job, spec, name, 0, true, path, err);
}

int enrol_spend_keeping_spec(const char *run_dir, const char *site, const char *secret,
                             struct err *err)
{
    char path[700];
    TRY(check_secret(run_dir, site, secret, path, err));
    if (unlink(path) != 0)
        return err_errno(err, errno, "cannot mark the token %s as used", path);
    return 0;
}

int enrol_spend(const char *run_dir, const char *site, const char *secret, struct err *err)
{
    TRY(enrol_spend_keeping_spec(run_dir, site, secret, err));
    return enrol_mark_current(run_dir, site, err);
}

int enrol_mark_current(const char *run_dir, const char *site, struct err *err)
{
    char path[700];
    TRY(path_in(path, run_dir, OUTDATED_FILE, site, err));
    unlink(path);
    return 0;
}

int enrol_outdate(const char *run_dir, const char *site, struct err *err)
{
    char path[700];
    TRY(path_in(path, run_dir, "state/tokens", "", err));
    TRY(fs_mkdirs(&fs_real, path, err));
    TRY(path_in(path, run_dir, OUTDATED_FILE, site, err));
    return fs_publish_file(&fs_real, path, "\n", 1, err);
}

bool enrol_is_outdated(const char *run_dir, const char *site)
{
    char path[700];
    struct err none = ERR_INIT;
    return path_in(path, run_dir, OUTDATED_FILE, site, &none) == 0 && access(path, F_OK) == 0;
}

/* A token file: the line, then three PEM blocks, which go where net/ looks for them. */
static int split_pem(const char *text, const char *tls, const char *site, struct err *err)
{
    static const char *const names[] = {"ca.pem", "join-%s.pem", "join-%s.key"};
    const char *at = text;
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        char path[700];
        const char *begin = strstr(at, "-----BEGIN "),
                   *end = begin ? strstr(begin, "-----END ") : NULL,
                   *line = end ? strchr(end, '\n') : NULL;
        if (!line)
            return err_set(err, ERR_USAGE, "the token is incomplete: it has %u of 3 parts", i);
        TRY(path_in(path, tls, names[i], site, err));
        TRY(fs_publish_secret(&fs_real, path, begin, (size_t)(line + 1 - begin), err));
        at = line + 1;
    }
    return 0;
}

static bool plain(const char *word)
{
    size_t n = strlen(word);
    return n > 0 && word[0] != '.' &&
           strspn(word, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.") == n;
}

static int parse_token(const char *text, const char *path, struct enrol_token *out, struct err *err)
{
    const char *second = strchr(text, '\n');
    *out = (struct enrol_token){0};
    if (sscanf(text, TOKEN_WORD " %39s %63s %u %79s", out->job, out->site, &out->index,
               out->secret) != 4 ||
        !plain(out->job) || !plain(out->site))
        return err_set(
            err, ERR_USAGE,
            "%s is not a token file; `viaduct run` and `viaduct token` print the path of the token",
            path);
    if (second && strncmp(second, "\naddress ", 9) == 0)
        snprintf(out->address, sizeof out->address, "%.*s", (int)strcspn(second + 9, "\r\n"),
                 second + 9);
    const char *third = second ? strchr(second + 1, '\n') : NULL;
    unsigned long leader =
        third && strncmp(third, "\nleader ", 8) == 0 ? strtoul(third + 8, NULL, 10) : 0;
    out->leader = (uint32_t)leader;
    out->readmits = strstr(text, "\nreadmits") != NULL;
    out->reusable = strstr(text, "\nreusable") != NULL;
    return leader <= LEADER_MAX ? 0 : err_set(err, ERR_USAGE, "%s is damaged; copy it again", path);
}

int enrol_look_at_token(const char *path, struct enrol_token *out, struct err *err)
{
    void *bytes;
    size_t size;
    if (token_text_read(path, &bytes, &size, err) < 0)
        return err_wrap(err, "no token");
    int rc = parse_token(bytes, path, out, err);
    explicit_bzero(bytes, size);
    free(bytes);
    return rc;
}

int enrol_read_token(const char *path, const char *dir, struct enrol_token *out, struct err *err)
{
    char tls[700];
    void *bytes;
    size_t size;
    if (token_text_read(path, &bytes, &size, err) < 0)
        return err_wrap(err, "no token");
    int rc = parse_token(bytes, path, out, err);
    if (rc == 0)
        rc = path_in(tls, dir, "state/tls", "", err);
    if (rc == 0)
        rc = fs_mkdirs(&fs_real, tls, err);
    if (rc == 0)
        rc = fs_make_private(tls, NULL, err);
    if (rc == 0)
        rc = split_pem(bytes, tls, out->site, err);
    explicit_bzero(bytes, size);
    free(bytes);
    return rc;
}

/* ---- what it buys ---- */
static int pack_files(struct writer *w, const char *run_dir, const char *site, struct err *err)
{
    char path[700];
    for (unsigned i = 0; i < ARRAY_LEN(files); i++) {
        void *bytes = NULL;
        size_t n = 0;
        TRY(path_in(path, run_dir, files[i], site, err));
        TRY(fs_read_file(&fs_real, path, FILE_MAX, &bytes, &n, err));
        put_u32(w, (uint32_t)n);
        put_bytes(w, bytes, n);
        free(bytes);
    }
    return w->bad ? err_set(err, ERR_FAILED, "the files of this run are larger than %u bytes",
                            FILE_MAX)
                  : 0;
}

/* *bytes stays NULL without the file. */
static int read_if_there(const char *dir, const char *name, const char *site, size_t most,
                         void **bytes, size_t *size, struct err *err)
{
    char path[700];
    TRY(path_in(path, dir, name, site, err));
    return access(path, F_OK) == 0 ? fs_read_file(&fs_real, path, most, bytes, size, err) : 0;
}

int enrol_pack(const char *run_dir, const char *site, struct bytes script,
               const struct pem *certificates, void **out, size_t *size, struct err *err)
{
    size_t most = ARRAY_LEN(files) * 64 + FILE_MAX, script_size = script.size, secrets_size = 0;
    size_t token_size = 0;
    void *secrets = NULL, *token = NULL;
    TRY(read_if_there(run_dir, SECRETS_FILE, site, SECRETS_BYTES_MAX, &secrets, &secrets_size,
                      err));
    if (read_if_there(run_dir, ENROL_NEXT_DIR "/state/tokens/%s.token", site, FILE_MAX, &token,
                      &token_size, err) < 0) {
        free(secrets);
        free(token);
        return err->code;
    }
    size_t more = 3 * sizeof(uint32_t) + script_size + secrets_size + token_size;
    uint8_t *image = malloc(most + more);
    CHECK(image != NULL);
    struct writer w = writer_over(image, most);
    put_u32(&w, (uint32_t)certificates->size);
    put_bytes(&w, certificates->text, certificates->size);
    int rc = pack_files(&w, run_dir, site, err);
    w.size += more;
    put_u32(&w, (uint32_t)script_size);
    if (script_size)
        put_bytes(&w, script.data, script_size);
    /* Only a spec with private values, or with a recovery run, has these parts. */
    if (secrets_size || token_size)
        put_u32(&w, (uint32_t)secrets_size);
    if (secrets_size)
        put_bytes(&w, secrets, secrets_size);
    if (token_size) {
        put_u32(&w, (uint32_t)token_size);
        put_bytes(&w, token, token_size);
    }
    free(token);
    free(secrets);
    if (rc < 0) {
        free(image);
        return rc;
    }
    *out = image;
    *size = w.pos;
    return 0;
}

void enrol_add_configuration(struct bytes part, void **image, size_t *size)
{
    if (part.size) {
        const size_t more = sizeof(uint32_t) + part.size;
        *image = realloc(*image, *size + more);
        CHECK(*image != NULL);
        struct writer w = writer_over((uint8_t *)*image + *size, more);
        put_u32(&w, CONFIGURATION_FOLLOWS);
        put_bytes(&w, part.data, part.size);
        *size += more;
    }
}

int enrol_take_configuration(const char *dir, struct bytes *image, struct err *err)
{
    char path[700];
    struct reader r = reader_over(image->data, image->size);
    uint32_t size = 0;
    while (!r.bad && !reader_done(&r) && (size = get_u32(&r)) != CONFIGURATION_FOLLOWS)
        get_bytes(&r, size);
    if (r.bad)
        return 0;
    if (size == CONFIGURATION_FOLLOWS) /* else an empty file says that the run has none */
        image->size = r.pos - sizeof(uint32_t);
    TRY(path_in(path, dir, ENROL_CONFIGURATION_FILE, "", err));
    return fs_publish_secret(&fs_real, path, r.data + r.pos, reader_left(&r), err);
}

static int write_one(const char *dir, const char *site, unsigned i, struct bytes what,
                     struct err *err)
{
    char path[700];
    TRY(path_in(path, dir, files[i], site, err));
    return fs_publish_secret(&fs_real, path, what.data, what.size, err);
}

int enrol_unpack(const char *dir, const char *site, const void *image, size_t size, struct err *err)
{
    struct bytes file[ARRAY_LEN(files) + 1]; /* and the script */
    struct reader r = reader_over(image, size);
    char path[700];
    struct bytes certificates = {.size = get_count(&r, FILE_MAX)};
    certificates.data = get_bytes(&r, certificates.size);
    for (unsigned i = 0; i < ARRAY_LEN(file); i++) {
        file[i].size = get_count(&r, i < ARRAY_LEN(files) ? FILE_MAX : WORKER_PACK_BYTES);
        file[i].data = get_bytes(&r, file[i].size);
        if (!file[i].data || r.bad)
            return err_set(err, ERR_CORRUPT, "the coordinator's answer is incomplete");
    }
    struct bytes secrets = {0}, token = {0}, *last = NULL;
    for (unsigned i = 0; i < 2 && !r.bad && !reader_done(&r); i++) {
        last = i ? &token : &secrets;
        last->size = get_count(&r, i ? FILE_MAX : SECRETS_BYTES_MAX);
        last->data = get_bytes(&r, last->size);
    }
    if (!reader_done(&r) || (last && (r.bad || !last->size)))
        return err_set(err, ERR_CORRUPT,
                       "the coordinator's answer is longer than this program expects; install the "
                       "same version on all machines");
    TRY(path_in(path, dir, "state/tls", site, err));
    TRY(identity_install(path, site, certificates, err));
    TRY(site_spec_set_aside(dir, stderr, err));
    const struct bytes *script = &file[ARRAY_LEN(files)];
    TRY(path_in(path, dir, "state/script", site, err));
    if (script->size)
        TRY(fs_publish_secret(&fs_real, path, script->data, script->size, err));
    TRY(path_in(path, dir, SECRETS_FILE, site, err));
    if (secrets.size)
        TRY(fs_publish_secret(&fs_real, path, secrets.data, secrets.size, err));
    TRY(path_in(path, dir, ENROL_NEXT_TOKEN_FILE, site, err));
    if (token.size)
        TRY(fs_publish_secret(&fs_real, path, token.data, token.size, err));
    for (unsigned i = 0; i < ARRAY_LEN(files); i++)
        if (i != LAST)
            TRY(write_one(dir, site, i, file[i], err));
    TRY(site_spec_note(dir, err));
    return write_one(dir, site, LAST, file[LAST], err);
}

int enrol_unpack_again(const char *dir, const char *site, struct bytes image, bool *keeps,
                       struct err *err)
{
    char path[700];
    uint8_t digest[SHA256_BYTES];
    void *before = NULL;
    size_t size = 0;
    struct reader r = reader_over(image.data, image.size);
    struct bytes certificates = {.size = get_count(&r, FILE_MAX)};
    certificates.data = get_bytes(&r, certificates.size);
    if (r.bad)
        return err_set(err, ERR_CORRUPT, "the coordinator's answer is incomplete");
    sha256_of((const uint8_t *)image.data + r.pos, image.size - r.pos, digest);
    TRY(read_if_there(dir, ENROL_GIVEN_FILE, site, FILE_MAX, &before, &size, err));
    *keeps = *keeps && before && size == sizeof digest && memcmp(before, digest, size) == 0;
    free(before);
    TRY(path_in(path, dir, *keeps ? "state/tls" : ENROL_GIVEN_FILE, site, err));
    if (*keeps)
        return identity_install(path, site, certificates, err);
    unlink(path);
    TRY(enrol_unpack(dir, site, image.data, image.size, err));
    return fs_publish_secret(&fs_real, path, digest, sizeof digest, err);
}
