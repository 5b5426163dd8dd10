/* The rows of keys.c for `via: ssh`. jobs/ssh.c reads them, so no resolved spec has them. */
#ifndef VIADUCT_JOBS_KEYS_SSH_H
#define VIADUCT_JOBS_KEYS_SSH_H

// clang-format off
#define SSH_KEYS \
    {"sites[].host", KEY_LIST, 0, SSH_HOSTS_MAX, .or_one = true, \
     .doc = "ssh: the machine, as you name it to `ssh`; or a list of machines that share `folder`"}, \
    {"sites[].host[]", KEY_TEXT, .doc = "a name from your SSH configuration, or USER@HOST:PORT"}, \
    {"sites[].folder", KEY_TEXT, .fallback = "viaduct-runs", \
     .doc = "ssh: where Viaduct keeps everything on that machine, from the home folder there"}, \
    {"sites[].setup", KEY_TEXT, \
     .doc = "ssh: a shell command that activates the machine's own Python environment; default: " \
            "Viaduct installs the packages that you have"}, \
    {"sites[].leave_when", KEY_TEXT, \
     .doc = "ssh: a shell command that the machine repeats; when it succeeds, the site saves and " \
            "leaves"}, \
    {"sites[].rent", KEY_MAP, .doc = "ssh: how Viaduct starts and releases the machine"}, \
    {"sites[].rent.start", KEY_TEXT, \
     .doc = "a shell command that starts a machine named $VIADUCT_MACHINE, and prints its address " \
            "last; instead of `host`"}, \
    {"sites[].rent.release", KEY_TEXT, .required = true, \
     .doc = "a shell command that releases the machine named $VIADUCT_MACHINE, and also succeeds " \
            "if there is none"}, \
    {"sites[].rent.idle", KEY_DURATION, .fallback = "15m", \
     .doc = "how long Viaduct keeps a machine that the run cannot use"}, \
    {"sites[].rent.patience", KEY_DURATION, .fallback = "5m", \
     .doc = "a machine that does not answer for this long is lost"}, \
    {"sites[].rent.replacements", KEY_INT, 0, 1000, .fallback = "3", \
     .doc = "how often Viaduct replaces a machine that is lost or does not start"}
// clang-format on

#endif
