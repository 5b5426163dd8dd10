/* A bare TLS stream over loopback, for bench/server_speed.py.
 *
 * usage: bare_tls CERTIFICATE KEY BYTES
 * For each line of input, a child sends BYTES to this process, which sends them back. It then
 * prints the CPU seconds that it has used for that. */
#include <netinet/in.h>
#include <openssl/ssl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { READ_AHEAD_BYTES = 256 << 10, LINE_BYTES = 8 };

static void must(int good)
{
    if (!good)
        _exit(1);
}

static void receive(SSL *ssl, char *data, size_t bytes)
{
    for (size_t at = 0, got = 0; at < bytes; at += got)
        must(SSL_read_ex(ssl, data + at, bytes - at, &got));
}

static void transmit(SSL *ssl, const char *data, size_t bytes)
{
    size_t put = 0;
    must(SSL_write_ex(ssl, data, bytes, &put));
}

static SSL *session(int fd, char **files)
{
    SSL_CTX *ctx = SSL_CTX_new(TLS_method());
    must(ctx && SSL_CTX_set_ciphersuites(ctx, "TLS_AES_128_GCM_SHA256") &&
         SSL_CTX_use_certificate_file(ctx, files[0], SSL_FILETYPE_PEM) &&
         SSL_CTX_use_PrivateKey_file(ctx, files[1], SSL_FILETYPE_PEM));
    SSL_CTX_set_read_ahead(ctx, 1);
    SSL_CTX_set_default_read_buffer_len(ctx, READ_AHEAD_BYTES);
    SSL *ssl = SSL_new(ctx);
    must(ssl && SSL_set_fd(ssl, fd));
    return ssl;
}

static double cpu_seconds(void)
{
    struct timespec t;
    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &t);
    return (double)t.tv_sec + (double)t.tv_nsec / 1e9;
}

int main(int argc, char **argv)
{
    char line[LINE_BYTES];
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof at;
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    must(argc == 4 && bind(listener, (struct sockaddr *)&at, size) == 0 &&
         listen(listener, 1) == 0 && getsockname(listener, (struct sockaddr *)&at, &size) == 0);
    size_t bytes = strtoull(argv[3], NULL, 10);
    char *data = calloc(1, bytes);
    must(data != NULL);
    if (fork() == 0) {
        int fd = socket(AF_INET, SOCK_STREAM, 0);
        must(connect(fd, (struct sockaddr *)&at, size) == 0);
        SSL *ssl = session(fd, argv + 1);
        for (must(SSL_connect(ssl) == 1);; receive(ssl, data, bytes)) {
            receive(ssl, line, 1);
            transmit(ssl, data, bytes);
        }
    }
    SSL *ssl = session(accept(listener, NULL, NULL), argv + 1);
    must(SSL_accept(ssl) == 1);
    while (fgets(line, sizeof line, stdin)) {
        double before = cpu_seconds();
        transmit(ssl, line, 1);
        receive(ssl, data, bytes);
        transmit(ssl, data, bytes);
        must(printf("%.6f\n", cpu_seconds() - before) > 0 && fflush(stdout) == 0);
    }
    free(data);
    return 0;
}
