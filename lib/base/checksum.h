/* Checksums: CRC-32C where a file format asks for it, xxh3-64 for frames and copies in memory,
 * SHA-256 for whatever lies on disk or names content. */
#ifndef VIADUCT_BASE_CHECKSUM_H
#define VIADUCT_BASE_CHECKSUM_H

#include <stddef.h>
#include <stdint.h>

/* CRC-32C (Castagnoli), and as TFRecord files mask it. */
uint32_t crc32c_of(const void *p, size_t n);
uint32_t crc32c_masked(const void *p, size_t n);
uint64_t xxh64_of(const void *p, size_t n, uint64_t seed);
/* The same over several pieces. xxh64_begin returns NULL without memory; xxh64_end frees. */
struct xxh64;
struct xxh64 *xxh64_begin(uint64_t seed);
void xxh64_add(struct xxh64 *s, const void *p, size_t n);
uint64_t xxh64_end(struct xxh64 *s);

#define SHA256_BYTES 32
#define SHA256_HEX 65 /* 64 digits and the terminator */
struct err;
struct sha256; /* streaming state, opaque */
/* NULL: no memory. A training program's process takes this one; sha256_new and sha256_of end the
 * process instead. */
struct sha256 *sha256_begin(struct err *err);
struct sha256 *sha256_new(void);
void sha256_add(struct sha256 *s, const void *p, size_t n);
void sha256_end(struct sha256 *s, uint8_t out[SHA256_BYTES]); /* frees s */
void sha256_of(const void *p, size_t n, uint8_t out[SHA256_BYTES]);
void hex_of(const uint8_t *p, size_t n, char *out); /* out: 2n+1 chars */
/* 0, or -1 unless exactly 2n hex digits */
int hex_read(const char *hex, uint8_t *out, size_t n);
/* Writes n bytes as one line of Base64, and returns its length. out: (n + 2) / 3 * 4 + 1 chars */
size_t base64_of(const void *p, size_t n, char *out);

#endif
