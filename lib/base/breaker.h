/* A circuit breaker for a fast path, such as RDMA or NCCL, that starts well and fails later. Such
 * a failure restarts the workers, so the count of failures is the size of a file. */
#ifndef VIADUCT_BASE_BREAKER_H
#define VIADUCT_BASE_BREAKER_H

#define BREAKER_PATH_BYTES 640

/* RUN/state/KIND-failures-SITE */
void breaker_path(const char *run_path, const char *kind, const char *site,
                  char out[BREAKER_PATH_BYTES]);
/* False for an hour after the second failure. Keep *failures for breaker_record. */
bool breaker_allows(const char *path, unsigned *failures);
/* One failure hits many users of the fast path. It counts once, because they all began with the
 * same `failures`. Returns false and sets errno if the file cannot be written. */
bool breaker_record(const char *path, unsigned failures);
/* For a failure that must not happen again, such as wrong data. */
bool breaker_trip(const char *path);

#endif
