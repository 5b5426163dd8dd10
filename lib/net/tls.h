/* TLS 1.3 with mutual certificates over a non-blocking wire. OpenSSL stays behind this header. */
#ifndef VIADUCT_NET_TLS_H
#define VIADUCT_NET_TLS_H

#include <stddef.h>

#include "lib/net/net.h"
#include "lib/net/wire.h"

/* RFC 8446, section 5.5, allows 2^24.5 records per AES-GCM key. OpenSSL does not count them. */
#define TLS_RECORDS_PER_KEY (1u << 23)

struct ssl_ctx_st;
/* sessions of both sides come from it */
struct identity {
    struct ssl_ctx_st *ctx;
    struct renewable *own;
    uint32_t records_per_key; /* 0: TLS_RECORDS_PER_KEY */
};
/* The certificate belongs to `key` or to `own_key`. */
struct cert_files {
    char cert[PATH_MAX], key[PATH_MAX], own_key[PATH_MAX], ca[PATH_MAX], ca_key[PATH_MAX];
};
struct x509_st;
struct evp_pkey_st;
bool identity_read(const struct cert_files *f, struct x509_st **cert, struct evp_pkey_st **key);
int tls_identity_open(const struct cert_files *f, struct identity **out, struct err *err);
struct key_facts tls_key_of(const struct x509_st *cert); /* NULL: zeros */

const char *role_word(unsigned role); /* as in certificates: "worker" */

struct tls;
/* server_name: what the dialing end asks for, "" for none. */
int tls_new(const struct identity *identity, bool accepted, const char *server_name,
            struct wire *wire, struct tls **out, struct err *err);
void tls_free(struct tls *t);
/* 1: done; 0: more must come in or go out first. A refused certificate, either way: ERR_DENIED. */
int tls_handshake(struct tls *t, struct err *err);
/* Takes what the wire has ready, one chunk; then tls_read until it returns 0. An end or error of
 * the wire is reported by tls_read, behind the bytes that came before it. */
void tls_fill(struct tls *t);
ssize_t tls_read(struct tls *t, void *p, size_t n, struct err *err);
/* Bytes taken over (encrypted, though perhaps not sent yet); 0: not now. */
ssize_t tls_write(struct tls *t, const void *p, size_t n, struct err *err);
int tls_flush(struct tls *t, struct err *err); /* 1: all sent; 0: not now */
void tls_goodbye(struct tls *t);               /* says that no more comes; flush follows */
/* An accepting end must check until_s: the handshake lets an expired certificate pass. */
struct key_facts tls_peer_key(struct tls *t);
/* URI of the peer's certificate; false: none, several or too long */
bool tls_peer_uri(struct tls *t, char *out, size_t size);

#endif
