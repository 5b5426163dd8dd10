/* net: moves bytes and messages. One event loop a thread owns everything it opens; frames over TLS
 * 1.3 with mutual certificates ("tls:HOST:PORT") or Unix sockets with peer credentials
 * ("unix:/path"). libuv and OpenSSL stay behind this header.
 *
 * - Callbacks run in the loop's thread and never block.
 * - Both ends first send HELLO. The accepting end refuses another job, release, frame version or
 *   role, and reports the reason. Over TLS, the certificate must contain the job and the role. A
 *   Unix socket accepts only processes of the same user.
 * - Wrong checksums and sizes end the link. From 32 KiB on, a payload has no checksum beside that
 *   of TLS.
 * - `closed()` is called exactly once per link, and never from inside `link_send` or `link_close`.
 * - A link ends when the other machine confirms nothing. A peer that is only busy stays connected.
 * - Each new link uses the newest certificate. A revocation ends open links.
 * - HTTP without TLS is possible on loopback addresses only. Other clients need a viewer
 *   certificate. */
#ifndef VIADUCT_NET_NET_H
#define VIADUCT_NET_NET_H

#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>
#include "lib/base/security/access.h"
#include "lib/base/err.h"
#include "lib/base/log.h"
#include "lib/net/buffer.h"
#include "lib/net/msg.h"

/* ---- loop: all callbacks run in the thread that calls loop_run ---- */
struct loop;
int loop_new(struct loop **out, struct err *err);
/* closes what is still open, without calls; posts that did not run are dropped */
void loop_free(struct loop *l);
/* until loop_stop, or nothing is left to wait for */
void loop_run(struct loop *l);
void loop_stop(struct loop *l);
uint64_t loop_now_ms(struct loop *l); /* monotonic, moves during a callback too */
/* Runs fn(arg) in the loop's thread soon; from any thread. Bounded queue (4096): -> ERR_TEMPORARY
 * when full. */
int loop_post(struct loop *l, void (*fn)(void *arg), void *arg);
/* A thread beside the loop, for calls that block, such as disk syncs. */
struct work_thread;
int work_thread_open(struct loop *l, struct work_thread **out, struct err *err);
/* Runs work(arg) in that thread, then done(arg) in the loop's thread; in the order of the calls. */
int work_thread_ask(struct work_thread *w, void (*work)(void *arg), void (*done)(void *arg),
                    void *arg, struct err *err);
/* finishes the work that was asked for; calls no done() any more */
void work_thread_close(struct work_thread *w);
struct timer;
/* every 0: once, then freed */
struct timer *timer_start(struct loop *l, uint64_t after_ms, uint64_t every_ms,
                          void (*fn)(void *arg), void *arg);
/* also inside its own call; NULL is none. Not after a one-shot timer has fired: it is gone */
void timer_stop(struct timer *t);
/* SIGTERM, SIGINT, ... without races. Alone it does not keep loop_run going; neither does
 * loop_post. */
int loop_on_signal(struct loop *l, int signo, void (*fn)(void *arg, int signo), void *arg,
                   struct err *err);
/* Death of any process (pidfd), child or not. A child is reaped here: it ended with (code, signo 0)
 * or was killed (code -1, signo); of others, and of a pid that is gone already, both are -1. Fires
 * once, never inside process_watch; the watch is freed before the call. */
struct process_watch;
int process_watch(struct loop *l, pid_t pid, void (*fn)(void *arg, pid_t pid, int code, int signo),
                  void *arg, struct process_watch **out, struct err *err);
void process_unwatch(struct process_watch *w);
/* To that very process: not to another that got its number after it ended, before its death was
 * told here. */
void process_signal(const struct process_watch *w, int signo);
/* Readable pipe or socket: lines of text (their rest after 4096 bytes is dropped), NULL at the end.
 * The loop owns and closes the descriptor. */
int loop_read_lines(struct loop *l, int fd, void (*fn)(void *arg, const char *line), void *arg,
                    struct err *err);

struct bytes {
    const void *data;
    size_t size;
};

/* ---- identity: the run's own certificate authority, ECDSA P-256, short-lived; files are 0600 in a
 * 0700 folder ---- */
/* DIR/ca.pem, DIR/ca.key; kept when already there */
int identity_make_ca(const char *dir, const char *job, struct err *err);
/* Issues DIR/<role>-<site>.pem/.key signed by the CA in dir: URI SAN
 * viaduct://<job>/site/<site>/role/<role>. Kept until it is due. */
int identity_issue(const char *dir, const char *job, const char *site, enum role role,
                   struct err *err);
/* DIR/web.pem/.key, anew each time: of a server that browsers and scrapers know by DNS name
 * viaduct-metrics or by `host`; no link takes it for a process. */
int identity_issue_web(const char *dir, const char *host, struct err *err);
long identity_life_s(void); /* of a new certificate */
bool identity_is_due(int64_t until_s, long life_s);
struct key_facts {
    /* id: what the access list judges. For the key of a node, that is the key of its folder. */
    char id[ACCESS_KEY_BYTES], of_node[ACCESS_KEY_BYTES];
    int64_t until_s; /* Unix time at which its certificate expires */
};
/* zeros: there is no such certificate */
struct key_facts identity_facts(const char *dir, const char *name, enum role role);
/* A joined machine or a person has one key, DIR/own.key, for all its certificates. It sends a
 * signing request, the authority signs, and it installs the answer. */
#define IDENTITY_OWN_KEY "own.key"
#define IDENTITY_PREFIX_END '+' /* a `dir` that ends so is the beginning of file names */
#define IDENTITY_REQUEST_MAX 1024
struct pem {
    char text[8192];
    size_t size;
};
int identity_request(const char *dir, struct pem *out, struct err *err); /* makes a missing key */
int identity_sign(const char *dir, const char *job, const char *name, struct bytes request,
                  struct pem *out, struct key_facts *facts, struct err *err);
/* For the key of a node, which folder_key vouches for. */
int identity_sign_node(const char *dir, const char *job, const char *name, const char *folder_key,
                       struct bytes request, struct pem *out, struct key_facts *facts,
                       struct err *err);
int identity_install(const char *dir, const char *name, struct bytes pems, struct err *err);
/* Loaded certificate, key and CA. Each new connection uses the newest certificate in the file. */
struct identity;
int identity_load(const char *dir, const char *site, enum role role, struct identity **out,
                  struct err *err);
/* of a process of the run in run_dir: from RUN/state/tls */
int identity_load_run(const char *run_dir, const char *site, enum role role, struct identity **out,
                      struct err *err);
int identity_load_web(const char *dir, struct identity **out, struct err *err);
void identity_free(struct identity *i);

/* ---- links ---- */
#define FRAME_MAGIC 0x54434456u /* "VDCT" */
/* also raised when processes would disagree on what they compute: 4: even steps (ledger.h) */
#define FRAME_VERSION 7
#define FRAME_HEAD_BYTES 64
/* bytes that wait to be sent over one link, unless its owner says otherwise */
#define LINK_QUEUE_MAX ((size_t)256 << 20)
#define FRAME_PAYLOAD_MAX (64u << 20) /* layout of a frame: lib/net/frame.h */

/* What this program says first over its links, as `who` of that job. */
struct msg_hello hello_from(struct process_id who, const char *job);

struct link;
struct link_ops {
    /* HELLO exchanged, certificate, job and version accepted */
    void (*opened)(void *arg, struct link *link, const struct msg_hello *peer);
    void (*message)(void *arg, struct link *link, enum msg_type type, void *msg,
                    const uint8_t *payload, size_t payload_size);
    /* decoded; msg and payload (16-byte aligned)
                                                       * are valid during the call only */
    /* Fires once, also when it never opened (an accepted link: with the listener's arg); the link
     * is freed after. why: code 0 when link_close ended it, ERR_TEMPORARY when the other end or the
     * connection did. */
    void (*closed)(void *arg, struct link *link, const struct err *why);
};
struct listener;
/* Addresses: "tls:HOST:PORT" (port 0: chosen), "unix:/path" (replaced when stale); to dial also
 * "tls:HOST:PORT/NAME", a process behind the front door at HOST:PORT: NAME goes as the TLS server
 * name, the certificate is checked as ever. hello: who we are. identity may be NULL for unix. */
int net_listen(struct loop *l, const char *address, const struct identity *identity,
               const struct msg_hello *hello, const struct link_ops *ops, void *arg,
               struct listener **out, struct err *err);
const char *listener_address(const struct listener *s); /* with the real port */
/* So many more than 256 may be opening at once: the ranks of a large site all dial together. */
void listener_expect(struct listener *s, unsigned more);
/* connections that have not opened yet end with it, without a call; so does the oldest of more than
 * 256 */
void listener_close(struct listener *s);
/* Refused certificates close with ERR_DENIED, unreachable peers with ERR_TEMPORARY, protocol
 * violations with ERR_CORRUPT; messages name both ends. */
int net_dial(struct loop *l, const char *address, const struct identity *identity,
             const struct msg_hello *hello, const struct link_ops *ops, void *arg,
             struct link **out, struct err *err);
/* Queues a message (copied, encoded; not MSG_HELLO) with its payload pieces (copied). The queue is
 * bounded (256 MiB): ERR_TEMPORARY when full. Never blocks; FIFO; may be called before opened(): it
 * leaves once the other end is accepted. A link that is closing swallows it. */
int link_send(struct link *link, enum msg_type type, uint32_t view, const void *msg,
              const struct bytes *payload, unsigned pieces, struct err *err);
/* For message(): where its payload lies. That stays valid for whoever holds the buffer. */
struct buffer *link_buffer(const struct link *link);
/* As link_send, but it holds `in` instead of copying the payload out of it. NULL: it copies. */
int link_send_from(struct link *link, enum msg_type type, const void *msg, struct bytes payload,
                   struct buffer *in, struct err *err);
/* For opened(). If both ends of a local link call it, link_send_from passes large payloads through
 * shared memory. A faulty peer can then change a payload while message() reads it (net/cells.h). */
void link_use_cells(struct link *link);
/* bytes that the connection has not taken yet */
size_t link_queued(const struct link *link);
/* those, and what the other end's machine has not confirmed */
size_t link_under_way(const struct link *link);
/* A call from the loop each time that socket writes have brought link_queued below `low`, for a
 * sender with more than a queue should hold. link_send itself never calls it. */
void link_on_drain(struct link *link, size_t low, void (*fn)(void *arg, struct link *link));
/* A message with a longer payload ends the link; before one is set, FRAME_PAYLOAD_MAX. */
void link_limit_payload(struct link *link, uint32_t bytes);
/* A message that would make more than `bytes` wait is refused (ERR_TEMPORARY); before one is set,
 * LINK_QUEUE_MAX. */
void link_limit_queue(struct link *link, size_t bytes);
/* No message() any more; what is queued is sent (2 s at most), then closed() fires, from the
 * loop. */
void link_close(struct link *link);
/* hand a link to its owner after opened() */
void link_set_arg(struct link *link, const struct link_ops *ops, void *arg);
/* For closed(): why it ended, without the names of its ends. */
const char *link_cause(const struct link *link);
/* For closed(), when a connection opened and then nothing passed, or nothing large: what was seen.
 * NULL: it ended in another way. */
const char *link_silence(const struct link *link);
/* For closed(): the proxy has refused it, or cannot be used. Waiting will hardly change that. */
bool link_proxy_refused(const struct link *link);
const struct msg_hello *link_peer(const struct link *link);
/* Bytes written and read on the wire, TLS and headers included. */
void link_traffic(const struct link *link, uint64_t *sent, uint64_t *received);
bool link_is_tls(const struct link *link);
int link_descriptor(const struct link *link); /* of an open link, for a forked child to close */
/* The address of this host as that link uses it: where processes beyond it reach us; empty on a
 * local link. */
void link_own_host(const struct link *link, char *out, size_t size);
/* The name of the site in the certificate of the other end, accepted already; "" on a link without
 * TLS. HELLO's site index is the peer's word only. */
const char *link_peer_site(const struct link *link);
const char *link_peer_key(const struct link *link);      /* its ID; "" without TLS */
const char *link_peer_node_key(const struct link *link); /* "": it has no key of a node */
/* Only a coordinator opens such a link, and only for a renewal (FEATURE_ACCESS). */
bool link_peer_has_expired(const struct link *link);
/* Takes the list. Links and HTTP servers of the loop refuse what it revokes, and open links end. */
void loop_set_access(struct loop *l, struct access *list);
struct access *loop_access(struct loop *l);

/* ---- the own key of a node that shares the folder of a joined site ----
 * NULL stands for a machine that needs none, except in node_key_ask. */
struct node_key;
struct node_key_setup {
    struct loop *loop;
    const char *dir, *site;
    unsigned node;
    void (*failed)(void *arg, struct link *link, const struct err *why); /* it stays due */
    void *arg;
};
int node_key_open(const struct node_key_setup *setup, struct node_key **out, struct err *err);
void node_key_close(struct node_key *k);        /* after loop_free */
void node_key_remove(const struct node_key *k); /* its files */
bool node_key_is_due(struct node_key *k);       /* call it often, and then node_key_ask */
/* address NULL: the coordinator that the folder names */
int node_key_ask(struct node_key *k, const char *address, struct err *err);
bool node_key_is_ready(const struct node_key *k); /* processes may start */
void node_key_outdate(struct node_key *k);        /* not ready until the next answer */
/* The last failure was one of this node's disk. */
bool node_key_cannot_store(const struct node_key *k);
/* For node_key_load. "": the folder's key serves. */
const char *node_key_place(const struct node_key *k);
int node_key_load(const char *place, const char *run_dir, const char *site, enum role role,
                  struct identity **out, struct err *err);

/* ---- RDMA inside a site ----
 * Later TLS links of this loop move to InfiniBand or RoCE if the peer has called this too, its
 * certificate names `site`, and a probe passes. Otherwise they stay on TCP. Owners see no
 * difference. The variable VIADUCT_RDMA is auto, off or DEVICE[:PORT[:GID]]. log: gets the outcome
 * for each link; NULL, or valid until loop_free returns.
 *
 * run_path: NULL, or the run directory. The site's processes count failures of the fabric in
 * state/rdma-failures-SITE there. After the second one, new links stay on TCP for an hour. */
void loop_use_rdma(struct loop *l, const char *site, const char *run_path, struct log *log);
/* Creates a queue pair as a link would, and describes its port. ERR_NOT_FOUND: RDMA is absent or
 * off. */
int net_rdma_check(char *port_text, size_t size, struct err *err);

/* ---- front door: one TLS port for all processes of a host ----
 * It looks at each caller's ClientHello and passes the connection on, unread, to the process
 * registered under its server name; TLS is between that process and the caller. When the door dies,
 * passed connections live on, and its processes register with the next one by themselves. */
struct front_door_counts {
    uint64_t accepted, passed;
    /* callers that were not passed on, by why */
    uint64_t unknown, bad, late, crowded, gone, busy;
    /* processes of this host that were refused */
    uint64_t strange;
    unsigned registered; /* now */
};
struct front_door;
/* address: "tls:HOST:PORT" (port 0: chosen), passing: "unix:/path", where processes of our own user
 * register. */
int front_door_open(struct loop *l, struct log *log, const char *address, const char *passing,
                    struct front_door **out, struct err *err);
const char *front_door_address(const struct front_door *d); /* with the real port */
struct front_door_counts front_door_counts(const struct front_door *d);
void front_door_close(struct front_door *d);
/* A listener behind it. name: at most 95 small letters, digits, dashes and dots. listener_address
 * is ADDRESS/NAME at once; callers are passed on as soon as the door is there. A name whose holder
 * lives is not given away: the newcomer tries until the holder ends. */
struct door_place {
    const char *address, *passing, *name;
};
int net_listen_at_door(struct loop *l, const struct door_place *place,
                       const struct identity *identity, const struct msg_hello *hello,
                       const struct link_ops *ops, void *arg, struct listener **out,
                       struct err *err);
/* A name behind the door for a process of another host: a thread forwards the bytes of each caller
 * to the HOST:PORT of the last forward_to. Connections outlast forward_close, but not this process.
 */
struct forward;
int forward_open(struct loop *l, const struct door_place *place, struct forward **out,
                 struct err *err);
void forward_to(struct forward *f, const char *host_port); /* "": callers are closed */
void forward_close(struct forward *f);                     /* before loop_free; NULL is none */
/* Blocks until either end has closed. fd: non-blocking; it stays the caller's. */
void forward_connection(int fd, const char *host_port);
/* "HOST:PORT" or "[ADDRESS]:PORT"; an empty host is every address of this one. */
struct addrinfo;
int forward_resolve(const char *host_port, bool listens, struct addrinfo **out, struct err *err);

/* ---- pages over HTTP, for those who only look ---- */
#define HTTP_BODY_MAX 131072
struct http_page { /* a list of them ends with path NULL */
    const char *path;
    /* Writes the page, returns its bytes; 0, or HTTP_BODY_MAX and more: not now (503). accept: what
     * the caller says it takes. *type: text/plain unless set. */
    size_t (*render)(void *arg, const char *accept, char *out, size_t size, const char **type);
};
struct http_server;
/* host_port: port 0 is chosen. identity NULL: plain, on a loopback address only; else TLS 1.3, and
 * callers must show a viewer's certificate of this job. */
int http_listen(struct loop *l, struct log *log, const char *host_port,
                const struct identity *identity, const char *job, const struct http_page *pages,
                void *arg, struct http_server **out, struct err *err);
const char *http_address(const struct http_server *s); /* HOST:PORT with the real port */
bool http_is_loopback(const char *host_port);
void http_close(struct http_server *s);

#endif
