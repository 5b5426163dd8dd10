#include "lib/base/process_status.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* The fields as proc(5) counts them. */
enum { PARENT = 4, USER_TIME = 14, CHILDREN_SYSTEM_TIME = 17, START = 22, EXIT = 52 };

struct process_status process_status_of(pid_t pid)
{
    char path[64], text[1024] = "";
    (void)snprintf(path, sizeof path, "/proc/%d/stat", (int)pid);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return (struct process_status){};
    const bool is_read = read(fd, text, sizeof text - 1) > 0;
    close(fd);
    /* The name may hold anything, also parentheses. */
    char *name = strchr(text, '('), *name_end = strrchr(text, ')');
    if (!is_read || !name || !name_end || strlen(name_end) < strlen(") S"))
        return (struct process_status){};

    uint64_t field[EXIT + 1] = {};
    char *at = name_end + strlen(") S");
    for (unsigned i = PARENT; i <= EXIT; i++)
        field[i] = strtoull(at, &at, 10);
    struct process_status status = {.state = name_end[2],
                                    .parent = (pid_t)field[PARENT],
                                    .start_ticks = field[START],
                                    .wait_status = (int)field[EXIT]};
    for (unsigned i = USER_TIME; i <= CHILDREN_SYSTEM_TIME; i++)
        status.cpu_ticks += field[i];
    (void)snprintf(status.name, sizeof status.name, "%.*s", (int)(name_end - name - 1), name + 1);
    return status;
}
