#include "jobs/launch/variables.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define TEXT(member, name) {name, offsetof(struct launch_variables, member), false}
#define NUMBER(member, name) {name, offsetof(struct launch_variables, member), true}
const struct launch_variable launch_variable_table[] = {
    TEXT(run, "VIADUCT_RUN"),
    TEXT(site, "VIADUCT_SITE"),
    NUMBER(rank, "VIADUCT_RANK"),
    NUMBER(incarnation, "VIADUCT_INCARNATION"),
    NUMBER(ranks, "VIADUCT_RANKS"),
    NUMBER(host_index, "VIADUCT_HOST_INDEX"),
    TEXT(host_address, "VIADUCT_HOST_ADDRESS"),
    TEXT(transport, "VIADUCT_COLLECTIVES"),
    TEXT(device, "VIADUCT_DEVICE"),
    TEXT(nic, "VIADUCT_NIC"),
    TEXT(shm_dir, "VIADUCT_SHM_DIR"),
    TEXT(node_key, "VIADUCT_NODE_FILES"),
    TEXT(agent_socket, "VIADUCT_AGENT_SOCKET"),
    NUMBER(parent_fd, "VIADUCT_PARENT_FD"),
    NUMBER(visiting, "VIADUCT_VISITING"),
    TEXT(mpi_world, "VIADUCT_WORLD"),
    TEXT(mpi_world_process, "VIADUCT_WORLD_PROCESS"),
    NUMBER(mpi_world_ranks, "VIADUCT_WORLD_RANKS"),
    NUMBER(mpi_world_spread, "VIADUCT_WORLD_SPREAD"),
    NUMBER(terminal_fd, "VIADUCT_TERMINAL_FD"),
    TEXT(phase, "VIADUCT_PHASE"),
    TEXT(probe, "VIADUCT_PROBE"),
    TEXT(export_request, "VIADUCT_EXPORT_REQUEST"),
    TEXT(parallel, "VIADUCT_PARALLEL"),
    NUMBER(seed, "VIADUCT_SEED"),
    TEXT(exports, "VIADUCT_EXPORT"),
    TEXT(library, "VIADUCT_LIBRARY"),
    TEXT(path, "VIADUCT_PATH"),
    TEXT(shrink, "VIADUCT_SHRINK"),
    TEXT(loop, "VIADUCT_LOOP"),
};
const unsigned launch_variable_count = ARRAY_LEN(launch_variable_table);

struct launch_variables launch_variables_read(void)
{
    struct launch_variables v = {0};
    for (unsigned i = 0; i < launch_variable_count; i++) {
        const struct launch_variable *row = &launch_variable_table[i];
        char *member = (char *)&v + row->offset, *end;
        const char *text = getenv(row->name);
        if (!text || !*text)
            continue;
        struct launch_number n = {true, (int64_t)strtoull(text, &end, 10)};
        if (*end) /* no number: its user says so */
            n.value = -1;
        if (row->number)
            memcpy(member, &n, sizeof n);
        else
            memcpy(member, &text, sizeof text);
    }
    return v;
}

/* The value of one that is set; *digits: room for a number. NULL: not set. */
static const char *value_of(const struct launch_variables *v, const struct launch_variable *row,
                            char digits[24])
{
    const char *member = (const char *)v + row->offset, *text;
    struct launch_number n;
    if (!row->number) {
        memcpy(&text, member, sizeof text);
        return text;
    }
    memcpy(&n, member, sizeof n);
    digits[0] = '\0';
    if (n.set && n.value >= 0)
        snprintf(digits, 24, "%" PRId64, n.value);
    return n.set ? digits : NULL;
}

char **launch_variables_write(const struct launch_variables *v)
{
    char digits[24];
    const char *value;
    unsigned n = 0;
    size_t size = (launch_variable_count + 1) * sizeof(char *), used = size;
    for (unsigned i = 0; i < launch_variable_count; i++)
        if ((value = value_of(v, &launch_variable_table[i], digits)))
            size += strlen(launch_variable_table[i].name) + strlen(value) + 2;
    char **out = calloc(1, size);
    CHECK(out != NULL);
    for (unsigned i = 0; i < launch_variable_count; i++)
        if ((value = value_of(v, &launch_variable_table[i], digits))) {
            out[n++] = (char *)out + used;
            used += 1 + (size_t)snprintf((char *)out + used, size - used, "%s=%s",
                                         launch_variable_table[i].name, value);
        }
    return out;
}

int launch_variables_keep(const struct launch_variables *v, struct err *err)
{
    char digits[24];
    for (unsigned i = 0; i < launch_variable_count; i++) {
        const char *name = launch_variable_table[i].name,
                   *value = value_of(v, &launch_variable_table[i], digits);
        if (value && setenv(name, value, 1) < 0)
            return err_errno(err, errno, "cannot set %s", name);
    }
    return 0;
}
