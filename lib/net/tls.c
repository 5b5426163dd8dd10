/* One TLS session between two buffers of ciphertext: OpenSSL reads and writes memory, the wire
 * moves large chunks. */
#include <openssl/bio.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <openssl/x509v3.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>

#include "lib/base/checksum.h"
#include "lib/base/files/fresh.h"
#include "lib/base/patience.h"
#include "lib/net/tls.h"

#if OPENSSL_VERSION_NUMBER < 0x30000000L
#define SSL_get1_peer_certificate SSL_get_peer_certificate
#endif

#define SERVER_GRACE_S (365 * 86400L)
#define CHUNK (256u << 10)
#define RECORD 16384u
#define RECORD_ROOM (RECORD + 512u) /* one encrypted record, and a key update before it */

struct cipher {
    size_t start, end;
    unsigned char *data;
};

struct tls {
    SSL *ssl;
    BIO_METHOD *method;
    struct wire *wire;
    struct cipher in, out;
    struct err over;                   /* of the wire, once it has ended */
    bool padded;                       /* the next record is as long as a full segment */
    uint32_t records, records_per_key; /* written with the present key */
};

/* ---- the two buffers as OpenSSL sees them ---- */
static int memory_read(BIO *b, char *p, int n)
{
    struct tls *t = BIO_get_data(b);
    size_t have = t->in.end - t->in.start, take = have < (size_t)n ? have : (size_t)n;
    BIO_clear_retry_flags(b);
    if (take == 0) {
        BIO_set_retry_read(b);
        return -1;
    }
    memcpy(p, t->in.data + t->in.start, take);
    t->in.start += take;
    return (int)take;
}

static int memory_write(BIO *b, const char *p, int n)
{
    struct tls *t = BIO_get_data(b);
    BIO_clear_retry_flags(b);
    if (n <= 0 || CHUNK - t->out.end < (size_t)n) {
        BIO_set_retry_write(b);
        return -1;
    }
    memcpy(t->out.data + t->out.end, p, (size_t)n);
    t->out.end += (size_t)n;
    return n;
}

static long memory_ctrl(BIO *b, int command, long number, void *pointer)
{
    (void)b;
    (void)number;
    (void)pointer;
    return command == BIO_CTRL_FLUSH;
}

static BIO *memory_bio(struct tls *t)
{
    t->method = BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "viaduct");
    if (!t->method)
        return NULL;
    BIO_meth_set_read(t->method, memory_read);
    BIO_meth_set_write(t->method, memory_write);
    BIO_meth_set_ctrl(t->method, memory_ctrl);
    BIO *b = BIO_new(t->method);
    if (b) {
        BIO_set_data(b, t);
        BIO_set_init(b, 1);
    }
    return b;
}

/* ---- the own certificate, which its file may renew ---- */
struct renewable {
    pthread_mutex_t lock; /* the threads of a process share an identity */
    struct cert_files files;
    struct stat seen;
    X509 *cert;
    EVP_PKEY *key;
};

struct key_facts tls_key_of(const X509 *cert)
{
    struct key_facts facts = {0};
    uint8_t digest[EVP_MAX_MD_SIZE];
    struct tm until;
    if (cert && X509_pubkey_digest(cert, EVP_sha256(), digest, NULL) &&
        ASN1_TIME_to_tm(X509_get0_notAfter(cert), &until)) {
        hex_of(digest, sizeof facts.id / 2, facts.id);
        facts.until_s = timegm(&until);
        char folder_key[sizeof facts.id] = "";
        if (X509_NAME_get_text_by_NID(X509_get_subject_name(cert), NID_organizationalUnitName,
                                      folder_key, sizeof folder_key) > 0) {
            memcpy(facts.of_node, facts.id, sizeof facts.id);
            memcpy(facts.id, folder_key, sizeof facts.id);
        }
    }
    return facts;
}

struct key_facts tls_peer_key(struct tls *t)
{
    X509 *cert = SSL_get1_peer_certificate(t->ssl);
    struct key_facts facts = tls_key_of(cert);
    X509_free(cert);
    return facts;
}

/* The accepting end judges the expiry after the handshake, when it knows whether the peer comes to
 * renew. The dialing end may be a rented machine with a wrong clock. */
static int on_verified(int good, X509_STORE_CTX *store)
{
    if (good || X509_STORE_CTX_get_error(store) != X509_V_ERR_CERT_HAS_EXPIRED ||
        X509_STORE_CTX_get_error_depth(store) != 0)
        return good;
    const SSL *ssl = X509_STORE_CTX_get_ex_data(store, SSL_get_ex_data_X509_STORE_CTX_idx());
    int64_t until_s = tls_key_of(X509_STORE_CTX_get_current_cert(store)).until_s;
    if (!SSL_is_server(ssl) && until_s + SERVER_GRACE_S < time(NULL))
        return 0;
    X509_STORE_CTX_set_error(store, X509_V_OK);
    return 1;
}

static bool set_up(SSL_CTX *ctx, const struct renewable *r)
{
    SSL_CTX_set_options(ctx, SSL_OP_NO_TICKET | SSL_OP_NO_RENEGOTIATION | SSL_OP_NO_COMPRESSION);
    /* no resumption: every connection shows its certificate */
    SSL_CTX_set_session_cache_mode(ctx, SSL_SESS_CACHE_OFF);
    SSL_CTX_set_verify(ctx, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, on_verified);
    /* Each peer has the authority's certificate, so a handshake need not carry and decode it. */
    SSL_CTX_set_mode(ctx, SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER | SSL_MODE_NO_AUTO_CHAIN);
    fresh_names(r->files.ca); /* the linker does not wrap the calls of OpenSSL */
    return SSL_CTX_set_min_proto_version(ctx, TLS1_3_VERSION) &&
           SSL_CTX_set_max_proto_version(ctx, TLS1_3_VERSION) && SSL_CTX_set_num_tickets(ctx, 0) &&
           SSL_CTX_set_ciphersuites(
               ctx, "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256") &&
           SSL_CTX_use_certificate(ctx, r->cert) == 1 && SSL_CTX_use_PrivateKey(ctx, r->key) == 1 &&
           SSL_CTX_load_verify_locations(ctx, r->files.ca, NULL) == 1;
}

/* After a takeover, the file belongs to the processes that follow the new authority. */
static bool has_same_issuer(X509 *one, X509 *other)
{
    const ASN1_OCTET_STRING *a = X509_get0_authority_key_id(one),
                            *b = X509_get0_authority_key_id(other);
    return a && b && ASN1_OCTET_STRING_cmp(a, b) == 0;
}

static void read_if_renewed(struct renewable *r)
{
    struct stat now;
    X509 *cert;
    EVP_PKEY *key;
    if (stat(r->files.cert, &now) < 0 ||
        (r->cert && now.st_ino == r->seen.st_ino && now.st_mtim.tv_sec == r->seen.st_mtim.tv_sec &&
         now.st_mtim.tv_nsec == r->seen.st_mtim.tv_nsec) ||
        !identity_read(&r->files, &cert, &key))
        return;
    bool fits = !r->cert || has_same_issuer(cert, r->cert);
    X509_free(fits ? r->cert : cert);
    EVP_PKEY_free(fits ? r->key : key);
    r->seen = now;
    if (fits) {
        r->cert = cert;
        r->key = key;
    }
}

static bool use_newest(SSL *ssl, struct renewable *r)
{
    pthread_mutex_lock(&r->lock);
    read_if_renewed(r);
    bool good = SSL_get_certificate(ssl) == r->cert ||
                SSL_use_cert_and_key(ssl, r->cert, r->key, NULL, 1) == 1;
    pthread_mutex_unlock(&r->lock);
    return good;
}

int tls_identity_open(const struct cert_files *f, struct identity **out, struct err *err)
{
    struct identity *i = calloc(1, sizeof *i);
    if (!i || !(i->own = calloc(1, sizeof *i->own))) {
        free(i);
        return err_set(err, ERR_NO_MEMORY, "no memory for a certificate");
    }
    pthread_mutex_init(&i->own->lock, NULL);
    i->own->files = *f;
    read_if_renewed(i->own);
    i->ctx = SSL_CTX_new(TLS_method());
    if (!i->own->cert || !i->ctx || !set_up(i->ctx, i->own)) {
        const char *why = ERR_reason_error_string(ERR_peek_last_error());
        ERR_clear_error();
        identity_free(i);
        return err_set(err, ERR_FAILED, "cannot use the certificate %s: %s", f->cert,
                       why ? why : "it is damaged, or does not match its key");
    }
    *out = i;
    return 0;
}

void identity_free(struct identity *i)
{
    if (!i)
        return;
    SSL_CTX_free(i->ctx);
    X509_free(i->own->cert);
    EVP_PKEY_free(i->own->key);
    pthread_mutex_destroy(&i->own->lock);
    free(i->own);
    free(i);
}

/* ---- life ---- */
/* A large run begins with thousands of handshakes, and a host that prefers P-384 triples their
 * cost. P-256 is as strong as the certificates. From 3.5 on, OpenSSL's own choice is quick and
 * post-quantum, so it stays. */
static void offer_quick_key(SSL *ssl)
{
    if (patience_is_crowded() && OpenSSL_version_num() < 0x30500000UL)
        (void)SSL_set1_groups_list(ssl, "P-256:X25519:P-384:P-521"); /* or the host's list stays */
}

int tls_new(const struct identity *identity, bool accepted, const char *server_name,
            struct wire *wire, struct tls **out, struct err *err)
{
    struct tls *t = calloc(1, sizeof *t);
    if (!t)
        return err_set(err, ERR_NO_MEMORY, "no memory for a TLS session");
    t->wire = wire;
    t->records_per_key =
        identity->records_per_key ? identity->records_per_key : TLS_RECORDS_PER_KEY;
    t->in.data = malloc(CHUNK);
    t->out.data = malloc(CHUNK);
    t->ssl = SSL_new(identity->ctx);
    BIO *b = memory_bio(t);
    bool named = t->ssl && (!*server_name || SSL_set_tlsext_host_name(t->ssl, server_name) == 1);
    if (!t->in.data || !t->out.data || !named || !b || !use_newest(t->ssl, identity->own)) {
        BIO_free(b);
        tls_free(t);
        return err_set(err, ERR_NO_MEMORY, "no memory for a TLS session");
    }
    SSL_set_bio(t->ssl, b, b);
    if (!accepted)
        offer_quick_key(t->ssl);
    if (accepted)
        SSL_set_accept_state(t->ssl);
    else
        SSL_set_connect_state(t->ssl);
    *out = t;
    return 0;
}

void tls_free(struct tls *t)
{
    if (!t)
        return;
    SSL_free(t->ssl);
    BIO_meth_free(t->method);
    free(t->in.data);
    free(t->out.data);
    free(t);
}

/* ---- what went wrong ---- */
/* OpenSSL would go through all its slots, for each record. */
static void clear_errors(void)
{
    if (ERR_peek_error())
        ERR_clear_error();
}

static bool peer_refused_us(int reason)
{
    switch (reason) {
    case SSL_R_SSLV3_ALERT_BAD_CERTIFICATE:
    case SSL_R_SSLV3_ALERT_NO_CERTIFICATE:
    case SSL_R_SSLV3_ALERT_UNSUPPORTED_CERTIFICATE:
    case SSL_R_SSLV3_ALERT_CERTIFICATE_REVOKED:
    case SSL_R_SSLV3_ALERT_CERTIFICATE_EXPIRED:
    case SSL_R_SSLV3_ALERT_CERTIFICATE_UNKNOWN:
    case SSL_R_TLSV1_ALERT_UNKNOWN_CA:
    case SSL_R_TLSV1_ALERT_ACCESS_DENIED:
    case SSL_R_TLSV1_ALERT_DECRYPT_ERROR:
    case SSL_R_TLSV13_ALERT_CERTIFICATE_REQUIRED: return true;
    default: return false;
    }
}

/* It is our own clock that says so. */
static int refused_by_clock(long verdict, struct err *err)
{
    char text[40];
    time_t now = time(NULL);
    struct tm tm;
    strftime(text, sizeof text, "%Y-%m-%d %H:%M UTC", gmtime_r(&now, &tm));
    return err_set(err, ERR_DENIED,
                   "the certificate of the peer is invalid (%s) according to the clock of this "
                   "host (%s). If the clock is wrong, set it. Otherwise restart the run with "
                   "--resume, which creates new certificates",
                   X509_verify_cert_error_string(verdict), text);
}

static int ssl_failed(struct tls *t, int ret, struct err *err)
{
    int kind = SSL_get_error(t->ssl, ret);
    unsigned long code = ERR_peek_last_error();
    int reason = ERR_GET_REASON(code);
    long verdict = SSL_get_verify_result(t->ssl);
    ERR_clear_error();
    if (kind == SSL_ERROR_WANT_READ && t->over.code) {
        *err = t->over;
        return err->code;
    }
    if (kind == SSL_ERROR_WANT_READ || kind == SSL_ERROR_WANT_WRITE)
        return 0;
    if (kind == SSL_ERROR_ZERO_RETURN)
        return err_set(err, ERR_TEMPORARY, "the peer closed the connection");
    if (verdict == X509_V_ERR_CERT_NOT_YET_VALID || verdict == X509_V_ERR_CERT_HAS_EXPIRED)
        return refused_by_clock(verdict, err);
    if (peer_refused_us(reason))
        return err_set(err, ERR_DENIED,
                       "the peer rejected the certificate of this process (%s); do both belong to "
                       "the same run?",
                       ERR_reason_error_string(code));
    if (reason == SSL_R_PEER_DID_NOT_RETURN_A_CERTIFICATE)
        return err_set(err, ERR_DENIED, "the peer sent no certificate");
    if (reason == SSL_R_CERTIFICATE_VERIFY_FAILED ||
        (!SSL_is_init_finished(t->ssl) && verdict != X509_V_OK))
        return err_set(err, ERR_DENIED,
                       "the certificate of the peer is invalid (%s); do both processes belong to "
                       "the same run?",
                       X509_verify_cert_error_string(verdict));
    char text[160];
    ERR_error_string_n(code, text, sizeof text);
    return err_set(err, ERR_CORRUPT, "TLS failed: %s", code ? text : "unexpected end");
}

/* ---- out ---- */
int tls_flush(struct tls *t, struct err *err)
{
    while (t->out.start < t->out.end) {
        struct iovec v = {t->out.data + t->out.start, t->out.end - t->out.start};
        ssize_t n = wire_send(t->wire, &v, 1, err);
        if (n <= 0)
            return (int)n;
        t->out.start += (size_t)n;
    }
    t->out.start = t->out.end = 0;
    return 1;
}

/* Room for one record, sending when there is none. 1, 0: not now, or an error. */
static int make_room(struct tls *t, struct err *err)
{
    if (CHUNK - t->out.end >= RECORD_ROOM)
        return 1;
    int rc = tls_flush(t, err);
    if (rc != 0)
        return rc;
    memmove(t->out.data, t->out.data + t->out.start, t->out.end - t->out.start);
    t->out.end -= t->out.start;
    t->out.start = 0;
    return CHUNK - t->out.end >= RECORD_ROOM;
}

ssize_t tls_write(struct tls *t, const void *p, size_t n, struct err *err)
{
    const unsigned char *from = p;
    size_t done = 0;
    while (done < n) {
        int rc = make_room(t, err);
        if (rc < 0)
            return rc;
        if (rc == 0)
            break;
        size_t left = n - done;
        clear_errors();
        /* Each end updates only its own key, so that reading never has to write. */
        if (t->records >= t->records_per_key) {
            if (SSL_key_update(t->ssl, SSL_KEY_UPDATE_NOT_REQUESTED) != 1)
                return err_set(err, ERR_CORRUPT, "TLS failed: cannot update the key");
            t->records = 0;
        }
        int put = SSL_write(t->ssl, from + done, (int)(left < RECORD ? left : RECORD));
        if (put <= 0) {
            rc = ssl_failed(t, put, err);
            return rc < 0 ? rc : (ssize_t)done;
        }
        done += (size_t)put;
        t->records++;
        if (t->padded)
            SSL_set_block_padding(t->ssl, 0);
        t->padded = false;
    }
    return (ssize_t)done;
}

void tls_goodbye(struct tls *t)
{
    if (SSL_is_init_finished(t->ssl))
        SSL_shutdown(t->ssl);
    ERR_clear_error();
}

/* ---- in ---- */
void tls_fill(struct tls *t)
{
    if (t->over.code || t->in.start < t->in.end)
        return;
    ssize_t n = wire_recv(t->wire, t->in.data, CHUNK, &t->over);
    t->in.start = 0;
    t->in.end = n > 0 ? (size_t)n : 0;
}

ssize_t tls_read(struct tls *t, void *p, size_t n, struct err *err)
{
    /* OpenSSL reads no further than the record at hand, so it has nothing else. */
    if (t->in.start == t->in.end && !t->over.code && SSL_pending(t->ssl) == 0 &&
        !(SSL_get_shutdown(t->ssl) & SSL_RECEIVED_SHUTDOWN))
        return 0;
    clear_errors();
    int got = SSL_read(t->ssl, p, n < (1u << 30) ? (int)n : 1 << 30);
    return got > 0 ? got : ssl_failed(t, got, err);
}

/* The first record after the handshake is filled up with zeros, inside the encryption, until it
 * takes a full TCP segment. A path that drops large packets then fails while the connection opens,
 * and not with the first large message. */
static void pad_next(struct tls *t)
{
    unsigned bytes = wire_segment(t->wire);
    t->padded = bytes > 0 && bytes <= WIRE_SEGMENT_MAX && SSL_set_block_padding(t->ssl, bytes) == 1;
}

int tls_handshake(struct tls *t, struct err *err)
{
    struct err send_err = ERR_INIT;
    tls_fill(t);
    ERR_clear_error();
    int ret = SSL_do_handshake(t->ssl);
    int rc = ret == 1 ? 1 : ssl_failed(t, ret, err);
    /* An alert that explains a refusal leaves with the last flush; its failure adds nothing to what
     * the peer has said. */
    int sent = tls_flush(t, &send_err);
    if (sent < 0 && rc == 1)
        t->over = send_err;
    if (rc == 1)
        pad_next(t);
    return rc;
}

bool tls_peer_uri(struct tls *t, char *out, size_t size)
{
    X509 *cert = SSL_get1_peer_certificate(t->ssl);
    GENERAL_NAMES *names = cert ? X509_get_ext_d2i(cert, NID_subject_alt_name, NULL, NULL) : NULL;
    bool found = false;
    if (names && sk_GENERAL_NAME_num(names) == 1 &&
        sk_GENERAL_NAME_value(names, 0)->type == GEN_URI) {
        const ASN1_STRING *uri = sk_GENERAL_NAME_value(names, 0)->d.uniformResourceIdentifier;
        size_t length = (size_t)ASN1_STRING_length(uri);
        if (length < size && !memchr(ASN1_STRING_get0_data(uri), '\0', length)) {
            memcpy(out, ASN1_STRING_get0_data(uri), length);
            out[length] = '\0';
            found = true;
        }
    }
    GENERAL_NAMES_free(names);
    X509_free(cert);
    return found;
}
