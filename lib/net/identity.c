/* The run's certificate authority and the certificates it issues: ECDSA P-256, one URI as the only
 * name. Files are 0600, written whole and renamed. */
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fresh.h"
#include "lib/base/files/fsprobe.h"
#include "lib/net/tls.h"

#define DAY 86400L
#define CA_DAYS 7300
#define CERT_DAYS 7
/* Of a site's token, which may wait in a queue, and of Prometheus. Neither can renew. */
#define COPIED_DAYS 730
#define NAME_MAX_BYTES 128
#define LOCK_MS 10000

const char *role_word(unsigned role)
{
    static const char *const words[] = {"none",   "coordinator", "agent", "worker", "ps",
                                        "export", "cli",         "join",  "viewer"};
    return role < ARRAY_LEN(words) ? words[role] : "unknown";
}

static int ssl_err(struct err *err, const char *what, const char *path)
{
    char text[160];
    ERR_error_string_n(ERR_peek_last_error(), text, sizeof text);
    ERR_clear_error();
    return err_set(err, ERR_FAILED, "%s %s: %s", what, path, text);
}

/* ---- files ---- */
static int path_of(char out[PATH_MAX], const char *dir, const char *name, const char *suffix,
                   struct err *err)
{
    const char *slash = *dir && dir[strlen(dir) - 1] == IDENTITY_PREFIX_END ? "" : "/";
    return snprintf(out, PATH_MAX, "%s%s%s%s", dir, slash, name, suffix) < PATH_MAX
               ? 0
               : err_set(err, ERR_USAGE, "the path %s is too long", dir);
}

/* Processes of a site may issue the same certificate at once; -1 when there is no lock to take. Who
 * holds it needs milliseconds: a lock that stays is that of a process that hangs, or of a file
 * system that does, and files are replaced whole without it, too. */
static int lock_dir(const char *dir, int how)
{
    char path[PATH_MAX];
    if (path_of(path, dir, "lock", "", &(struct err)ERR_INIT) < 0)
        return -1;
    int fd = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    for (uint64_t until = clock_now_ms() + LOCK_MS; fd >= 0 && flock(fd, how | LOCK_NB) != 0 &&
                                                    (errno == EWOULDBLOCK || errno == EINTR) &&
                                                    clock_now_ms() < until;)
        nanosleep(&(struct timespec){0, 10000000}, NULL);
    return fd;
}

static void unlock_dir(int fd)
{
    if (fd >= 0)
        close(fd);
}

/* The folder is ours alone even when somebody made it first. */
static int make_dir(const char *dir, struct err *err)
{
    char up[PATH_MAX];
    snprintf(up, sizeof up, "%s", dir);
    char *slash = strrchr(up, '/');
    if (slash && slash != up) {
        *slash = '\0';
        TRY(fs_mkdirs(&fs_real, up, err));
    }
    if (mkdir(dir, 0700) != 0 && errno != EEXIST)
        return err_errno(err, errno, "cannot create folder %s", dir);
    return fs_make_private(dir, NULL, err);
}

static int write_pem(const char *path, X509 *cert, EVP_PKEY *key, struct err *err)
{
    BIO *b = BIO_new(BIO_s_mem());
    char *bytes;
    int good = b && (cert ? PEM_write_bio_X509(b, cert)
                          : PEM_write_bio_PrivateKey(b, key, NULL, NULL, 0, NULL, NULL));
    long n = good ? BIO_get_mem_data(b, &bytes) : 0;
    int rc = n > 0 ? fs_publish_secret(&fs_real, path, bytes, (size_t)n, err)
                   : ssl_err(err, "cannot encode", path);
    BIO_free(b);
    return rc;
}

static BIO *open_pem(const char *path)
{
    fresh_names(path); /* the linker does not wrap the calls of OpenSSL */
    return BIO_new_file(path, "r");
}

static X509 *read_cert(const char *path)
{
    BIO *b = open_pem(path);
    X509 *cert = b ? PEM_read_bio_X509(b, NULL, NULL, NULL) : NULL;
    BIO_free(b);
    ERR_clear_error();
    return cert;
}

static EVP_PKEY *read_key(const char *path)
{
    BIO *b = open_pem(path);
    EVP_PKEY *key = b ? PEM_read_bio_PrivateKey(b, NULL, NULL, NULL) : NULL;
    BIO_free(b);
    ERR_clear_error();
    return key;
}

struct pair {
    X509 *cert;
    EVP_PKEY *key;
};

static void pair_free(struct pair *p)
{
    X509_free(p->cert);
    EVP_PKEY_free(p->key);
}

/* Both files, belonging together; false: missing or not. */
static bool pair_read(const char *cert_path, const char *key_path, struct pair *out)
{
    struct pair p = {read_cert(cert_path), read_key(key_path)};
    if (p.cert && p.key && X509_check_private_key(p.cert, p.key) == 1) {
        *out = p;
        return true;
    }
    ERR_clear_error();
    pair_free(&p);
    return false;
}

/* The key first: a certificate is never there without its key. */
static int pair_write(const struct pair *p, const char *cert_path, const char *key_path,
                      struct err *err)
{
    TRY(write_pem(key_path, NULL, p->key, err));
    return write_pem(cert_path, p->cert, NULL, err);
}

/* ---- certificates ---- */
/* ca NULL: signs itself; key NULL: a new one */
struct request {
    const char *common_name, *names, *folder_key;
    const char *const (*extensions)[2];
    long life_s;
    const struct pair *ca;
    EVP_PKEY *key;
    struct pair *made; /* for a key of another machine */
};

static const char *const ca_extensions[][2] = {{"basicConstraints", "critical,CA:TRUE,pathlen:0"},
                                               {"keyUsage", "critical,keyCertSign"},
                                               {"subjectKeyIdentifier", "hash"},
                                               {NULL, NULL}};
static const char *const leaf_extensions[][2] = {
    {"basicConstraints", "critical,CA:FALSE"},     {"keyUsage", "critical,digitalSignature"},
    {"extendedKeyUsage", "serverAuth,clientAuth"}, {"subjectKeyIdentifier", "hash"},
    {"authorityKeyIdentifier", "keyid"},           {NULL, NULL}};
static const char *const web_extensions[][2] = {
    {"basicConstraints", "critical,CA:FALSE"}, {"keyUsage", "critical,digitalSignature"},
    {"extendedKeyUsage", "serverAuth"},        {"subjectKeyIdentifier", "hash"},
    {"authorityKeyIdentifier", "keyid"},       {NULL, NULL}};

static bool extend(X509 *cert, X509 *issuer, const char *name, const char *value)
{
    X509V3_CTX c;
    X509V3_set_ctx_nodb(&c);
    X509V3_set_ctx(&c, issuer, cert, NULL, NULL, 0);
    X509_EXTENSION *e = X509V3_EXT_conf(NULL, &c, name, value);
    bool good = e && X509_add_ext(cert, e, -1);
    X509_EXTENSION_free(e);
    return good;
}

static bool name_cert(X509 *cert, const struct request *r)
{
    X509_NAME *subject = X509_get_subject_name(cert);
    X509 *issuer = r->ca ? r->ca->cert : cert;
    if (!X509_NAME_add_entry_by_txt(subject, "CN", MBSTRING_UTF8,
                                    (const unsigned char *)r->common_name, -1, -1, 0))
        return false;
    if (r->folder_key && !X509_NAME_add_entry_by_txt(subject, "OU", MBSTRING_UTF8,
                                                     (const uint8_t *)r->folder_key, -1, -1, 0))
        return false;
    if (!X509_set_issuer_name(cert, X509_get_subject_name(issuer)))
        return false;
    for (unsigned i = 0; r->extensions[i][0]; i++)
        if (!extend(cert, issuer, r->extensions[i][0], r->extensions[i][1]))
            return false;
    return !r->names || extend(cert, issuer, "subjectAltName", r->names);
}

/* A host whose clock battery is dead starts years ago, and its clock jumps when a time service
 * answers: no clock is right that is older than this program. */
static time_t time_at_least(void)
{
    struct tm built = {0};
    bool read =
        sscanf(VIADUCT_DATE, "%d-%d-%d", &built.tm_year, &built.tm_mon, &built.tm_mday) == 3;
    built.tm_year -= 1900;
    built.tm_mon--;
    time_t now = time(NULL), least = read ? timegm(&built) : 0;
    return MAX(now, least);
}

/* The authority is of one run and its key is random, so an early begin gives nobody anything; a
 * later one would refuse hosts whose clock is behind. */
static bool set_validity(X509 *cert, long life_s)
{
    time_t epoch = 0, from = time_at_least();
    return X509_time_adj_ex(X509_getm_notBefore(cert), 0, 0, &epoch) &&
           X509_time_adj_ex(X509_getm_notAfter(cert), 0, life_s, &from);
}

static bool has_begun(const X509 *cert)
{
    time_t now = time(NULL);
    return X509_cmp_time(X509_get0_notBefore(cert), &now) < 0;
}

static bool fill_cert(X509 *cert, EVP_PKEY *key, const struct request *r)
{
    uint64_t serial;
    random_bytes(&serial, sizeof serial);
    return X509_set_version(cert, 2) &&
           ASN1_INTEGER_set_uint64(X509_get_serialNumber(cert), serial >> 1 | 1) &&
           set_validity(cert, r->life_s) && X509_set_pubkey(cert, key) && name_cert(cert, r) &&
           X509_sign(cert, r->ca ? r->ca->key : key, EVP_sha256()) > 0;
}

/* EVP_EC_gen does the same, but OpenSSL 1.1.1 lacks it. */
static EVP_PKEY *make_key(void)
{
    EVP_PKEY *key = NULL;
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_id(EVP_PKEY_EC, NULL);
    if (ctx && EVP_PKEY_keygen_init(ctx) > 0 &&
        EVP_PKEY_CTX_set_ec_paramgen_curve_nid(ctx, NID_X9_62_prime256v1) > 0)
        (void)EVP_PKEY_keygen(ctx, &key);
    EVP_PKEY_CTX_free(ctx);
    return key;
}

static int make_pair(const struct request *r, struct pair *out, struct err *err)
{
    struct pair p = {X509_new(), r->key ? r->key : make_key()};
    if (r->key)
        EVP_PKEY_up_ref(r->key);
    if (!p.cert || !p.key || !fill_cert(p.cert, p.key, r)) {
        pair_free(&p);
        return ssl_err(err, "cannot create the certificate of", r->common_name);
    }
    *out = p;
    return 0;
}

/* ---- authority ---- */
static int make_ca_locked(const char *dir, const char *job, struct err *err)
{
    char cert[PATH_MAX], key[PATH_MAX], common_name[64];
    struct pair p, old = {0};
    TRY(path_of(cert, dir, "ca", ".pem", err));
    TRY(path_of(key, dir, "ca", ".key", err));
    if (pair_read(cert, key, &old) && has_begun(old.cert)) {
        pair_free(&old);
        return 0;
    }
    if (!old.cert && access(cert, F_OK) == 0)
        return err_set(err, ERR_CORRUPT,
                       "%s is damaged or does not match its key; remove the folder %s, then the "
                       "next start creates new certificates",
                       cert, dir);
    snprintf(common_name, sizeof common_name, "viaduct run %.40s", job);
    /* with its key, what it has signed stays good */
    struct request r = {.common_name = common_name,
                        .extensions = ca_extensions,
                        .life_s = CA_DAYS * DAY,
                        .key = old.key};
    int rc = make_pair(&r, &p, err);
    pair_free(&old);
    TRY(rc);
    rc = pair_write(&p, cert, key, err);
    pair_free(&p);
    return rc;
}

int identity_make_ca(const char *dir, const char *job, struct err *err)
{
    TRY(make_dir(dir, err));
    int lock = lock_dir(dir, LOCK_EX);
    int rc = make_ca_locked(dir, job, err);
    unlock_dir(lock);
    return rc;
}

/* ---- issue ---- */
long identity_life_s(void)
{
    const char *text = getenv("VIADUCT_CERTIFICATE_SECONDS");
    long life_s = text ? strtol(text, NULL, 10) : 0;
    return life_s >= 3 && life_s <= COPIED_DAYS * DAY ? life_s : CERT_DAYS * DAY;
}

/* After a third of its life, so that a peer's clock may be ahead by the rest. One that lives much
 * too long is of an earlier release, or of a wrong clock. */
bool identity_is_due(int64_t until_s, long life_s)
{
    time_t now = time_at_least();
    return until_s <= now + (life_s * 2 / 3) || until_s > now + (2 * life_s);
}

static bool plain_word(const char *s, size_t max)
{
    size_t n = strlen(s);
    return n > 0 && n <= max &&
           strspn(s, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.") == n &&
           s[0] != '.';
}

static int files_named(const char *dir, const char *name, struct cert_files *f, struct err *err)
{
    TRY(path_of(f->cert, dir, name, ".pem", err));
    TRY(path_of(f->key, dir, name, ".key", err));
    TRY(path_of(f->ca, dir, "ca", ".pem", err));
    TRY(path_of(f->own_key, dir, IDENTITY_OWN_KEY, "", err));
    return path_of(f->ca_key, dir, "ca", ".key", err);
}

static int files_of(const char *dir, const char *site, enum role role, struct cert_files *f,
                    struct err *err)
{
    char name[NAME_MAX_BYTES];
    if (!plain_word(site, 64))
        return err_set(err, ERR_USAGE,
                       "'%s' is not a valid site name; use letters, digits, - and _", site);
    snprintf(name, sizeof name, "%s-%s", role_word(role), site);
    return files_named(dir, name, f, err);
}

/* A renewal keeps the key, so it replaces one file. With r->key, only the certificate is made. */
static int issue_locked(const struct cert_files *f, struct request *r, const struct pair *ca,
                        struct err *err)
{
    struct pair p = {0}, old = {0};
    if (r->key)
        return make_pair(r, r->made, err);
    bool ours = pair_read(f->cert, f->key, &old) && X509_verify(old.cert, ca->key) == 1,
         good = ours && has_begun(old.cert) &&
                !identity_is_due(tls_key_of(old.cert).until_s, r->life_s);
    ERR_clear_error();
    r->key = ours ? old.key : NULL;
    int rc = good ? 0 : make_pair(r, &p, err);
    if (p.cert)
        rc = ours ? write_pem(f->cert, p.cert, NULL, err) : pair_write(&p, f->cert, f->key, err);
    pair_free(&p);
    pair_free(&old);
    return rc;
}

static int issue(const char *dir, const struct cert_files *f, struct request *r, struct err *err)
{
    struct pair ca;
    int lock = lock_dir(dir, LOCK_EX);
    if (!pair_read(f->ca, f->ca_key, &ca)) {
        unlock_dir(lock);
        return err_set(
            err, ERR_NOT_FOUND,
            "%s and its key are missing or do not match; was this run created on this machine?",
            f->ca);
    }
    r->ca = &ca;
    int rc = issue_locked(f, r, &ca, err);
    pair_free(&ca);
    unlock_dir(lock);
    return rc;
}

static int issue_role(const char *dir, const char *job, const char *site, enum role role,
                      struct request r, struct err *err)
{
    struct cert_files f;
    char uri[256], common_name[64];
    TRY(files_of(dir, site, role, &f, err));
    if (!plain_word(job, 64))
        return err_set(err, ERR_USAGE, "'%s' is not a valid job ID", job);
    snprintf(uri, sizeof uri, "URI:viaduct://%s/site/%s/role/%s", job, site, role_word(role));
    snprintf(common_name, sizeof common_name, "%s %.40s", role_word(role), site);
    r.common_name = common_name;
    r.names = uri;
    r.extensions = leaf_extensions;
    bool lasts = role == ROLE_VIEWER || (role == ROLE_JOIN && !access_person(site));
    r.life_s = lasts ? COPIED_DAYS * DAY : identity_life_s();
    return issue(dir, &f, &r, err);
}

int identity_issue(const char *dir, const char *job, const char *site, enum role role,
                   struct err *err)
{
    return issue_role(dir, job, site, role, (struct request){0}, err);
}

int identity_issue_web(const char *dir, const char *host, struct err *err)
{
    struct cert_files f;
    char names[HOST_BYTES + 32];
    unsigned char ip[sizeof(struct in6_addr)];
    bool numeric = inet_pton(AF_INET, host, ip) == 1 || inet_pton(AF_INET6, host, ip) == 1;
    if (!numeric && !plain_word(host, HOST_BYTES))
        return err_set(err, ERR_USAGE, "'%s' is not a host name that a certificate can contain",
                       host);
    TRY(files_named(dir, "web", &f, err));
    unlink(f.cert); /* the host may be another than it was */
    snprintf(names, sizeof names, "DNS:viaduct-metrics,%s:%s", numeric ? "IP" : "DNS", host);
    struct request r = {.common_name = "viaduct-metrics",
                        .names = names,
                        .extensions = web_extensions,
                        .life_s = identity_life_s()};
    return issue(dir, &f, &r, err);
}

/* ---- keys that stay on their machine ---- */
/* ROLE_NONE ends it. The one that asks for renewals is last, so a kill leaves it due. */
static const enum role *roles_of(const char *name)
{
    static const enum role site[] = {ROLE_WORKER, ROLE_PS, ROLE_EXPORT, ROLE_AGENT, ROLE_NONE};
    static const enum role person[] = {ROLE_CLI, ROLE_NONE};
    return access_person(name) ? person : site;
}

static bool take_text(BIO *b, struct pem *out)
{
    int n = b ? BIO_read(b, out->text, sizeof out->text) : 0;
    out->size = (size_t)MAX(n, 0);
    BIO_free(b);
    return n > 0 && out->size < sizeof out->text;
}

int identity_request(const char *dir, struct pem *out, struct err *err)
{
    char path[PATH_MAX];
    TRY(path_of(path, dir, IDENTITY_OWN_KEY, "", err));
    int lock = lock_dir(dir, LOCK_EX);
    bool is_new = access(path, F_OK) < 0 && errno == ENOENT;
    EVP_PKEY *key = is_new ? make_key() : read_key(path);
    int rc = is_new && key ? write_pem(path, NULL, key, err) : 0;
    unlock_dir(lock);
    X509_REQ *q = X509_REQ_new();
    BIO *b = BIO_new(BIO_s_mem());
    bool good = key && q && b && X509_REQ_set_pubkey(q, key) &&
                X509_REQ_sign(q, key, EVP_sha256()) > 0 && PEM_write_bio_X509_REQ(b, q);
    X509_REQ_free(q);
    EVP_PKEY_free(key);
    if (take_text(b, out) && good)
        return rc;
    return err_set(err, ERR_CORRUPT, "cannot use the key %s; remove it, and use a new token", path);
}

/* Of a request, only the key counts: the authority chooses all names. */
static EVP_PKEY *requested_key(const void *request, size_t size)
{
    BIO *b = size && size <= IDENTITY_REQUEST_MAX ? BIO_new_mem_buf(request, (int)size) : NULL;
    X509_REQ *q = b ? PEM_read_bio_X509_REQ(b, NULL, NULL, "") : NULL;
    EVP_PKEY *key = q ? X509_REQ_get0_pubkey(q) : NULL;
    bool good = key && EVP_PKEY_base_id(key) == EVP_PKEY_EC && EVP_PKEY_bits(key) == 256 &&
                X509_REQ_verify(q, key) == 1 && EVP_PKEY_up_ref(key);
    X509_REQ_free(q);
    BIO_free(b);
    ERR_clear_error();
    return good ? key : NULL;
}

int identity_sign(const char *dir, const char *job, const char *name, struct bytes request,
                  struct pem *out, struct key_facts *facts, struct err *err)
{
    return identity_sign_node(dir, job, name, NULL, request, out, facts, err);
}

int identity_sign_node(const char *dir, const char *job, const char *name, const char *folder_key,
                       struct bytes request, struct pem *out, struct key_facts *facts,
                       struct err *err)
{
    EVP_PKEY *key = requested_key(request.data, request.size);
    if (!key)
        return err_set(err, ERR_DENIED,
                       "no valid signing request came; install the same version on all machines");
    BIO *b = BIO_new(BIO_s_mem());
    int rc = 0;
    for (const enum role *role = roles_of(name); *role && rc == 0; role++) {
        struct pair p = {0};
        const struct request r = {.key = key, .made = &p, .folder_key = folder_key};
        rc = issue_role(dir, job, name, *role, r, err);
        if (rc == 0 && !(b && PEM_write_bio_X509(b, p.cert)))
            rc = ssl_err(err, "cannot encode the certificate of", name);
        *facts = tls_key_of(p.cert);
        pair_free(&p);
    }
    EVP_PKEY_free(key);
    return take_text(b, out) || rc < 0 ? rc : ssl_err(err, "cannot encode for", name);
}

static int install_next(BIO *b, const char *dir, const char *name, enum role role, struct err *err)
{
    struct cert_files f;
    TRY(files_of(dir, name, role, &f, err));
    struct pair p = {PEM_read_bio_X509(b, NULL, NULL, ""), read_key(f.own_key)};
    int rc = p.cert && p.key && X509_check_private_key(p.cert, p.key) == 1
                 ? write_pem(f.cert, p.cert, NULL, err)
                 : ssl_err(err, "the coordinator sent no certificate for", f.own_key);
    pair_free(&p);
    if (rc == 0)
        unlink(f.key); /* an earlier release got it from the coordinator */
    return rc;
}

int identity_install(const char *dir, const char *name, struct bytes pems, struct err *err)
{
    BIO *b = BIO_new_mem_buf(pems.data, (int)MIN(pems.size, sizeof(struct pem)));
    int lock = lock_dir(dir, LOCK_EX), rc = b ? 0 : ssl_err(err, "no certificates for", name);
    for (const enum role *role = roles_of(name); *role && rc == 0; role++)
        rc = install_next(b, dir, name, *role, err);
    unlock_dir(lock);
    BIO_free(b);
    return rc;
}

/* ---- load ---- */
struct key_facts identity_facts(const char *dir, const char *name, enum role role)
{
    struct cert_files f;
    X509 *cert = files_of(dir, name, role, &f, &(struct err)ERR_INIT) ? NULL : read_cert(f.cert);
    struct key_facts facts = tls_key_of(cert);
    X509_free(cert);
    return facts;
}

bool identity_read(const struct cert_files *f, X509 **cert, EVP_PKEY **key)
{
    struct pair p = {0};
    bool good = pair_read(f->cert, f->key, &p) || pair_read(f->cert, f->own_key, &p);
    *cert = p.cert;
    *key = p.key;
    return good;
}

static int load(const char *dir, const struct cert_files *f, struct identity **out, struct err *err)
{
    if (access(f->cert, R_OK) != 0 ||
        (access(f->key, R_OK) != 0 && access(f->own_key, R_OK) != 0) || access(f->ca, R_OK) != 0)
        return err_set(err, ERR_NOT_FOUND, "cannot read the certificate %s, its key or %s", f->cert,
                       f->ca);
    int lock = lock_dir(dir, LOCK_SH);
    int rc = tls_identity_open(f, out, err);
    unlock_dir(lock);
    return rc;
}

int identity_load(const char *dir, const char *site, enum role role, struct identity **out,
                  struct err *err)
{
    struct cert_files f;
    TRY(files_of(dir, site, role, &f, err));
    return load(dir, &f, out, err);
}

int identity_load_run(const char *run_dir, const char *site, enum role role, struct identity **out,
                      struct err *err)
{
    char dir[PATH_MAX];
    TRY(path_of(dir, run_dir, "state/tls", "", err));
    return identity_load(dir, site, role, out, err);
}

int identity_load_web(const char *dir, struct identity **out, struct err *err)
{
    struct cert_files f;
    TRY(files_named(dir, "web", &f, err));
    return load(dir, &f, out, err);
}
