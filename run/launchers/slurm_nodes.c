#include "run/launchers/slurm_nodes.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "slurm/slurm.h"

#define LIST_BYTES_MAX (1 << 20)

static bool ask_any_down(const char *nodes)
{
    char *text;
    struct err err = ERR_INIT;
    const char *argv[] = {"sinfo", "--all", "-h", "-N", "-n", nodes, "-o", "state=%T", NULL};
    if (!nodes || slurm_ask(argv, 0, NULL, &text, &err) < 0)
        return false;
    bool down = slurm_node_is_down(text);
    free(text);
    return down;
}

/* Returns the nodes of all components, as one list for sinfo. The caller frees it. */
static char *nodes_of_job(unsigned components)
{
    char name[48] = "SLURM_JOB_NODELIST", *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (unsigned i = 0; i < MAX(components, 1U); i++) {
        if (components)
            snprintf(name, sizeof name, "SLURM_JOB_NODELIST_HET_GROUP_%u", i);
        if (getenv(name))
            fprintf(f, "%s%s", ftell(f) ? "," : "", getenv(name));
    }
    CHECK(fclose(f) == 0);
    return text;
}

/* Stores the nodes for the next start, because Slurm may kill this one before it can ask. */
int slurm_nodes_note(const char *book, unsigned components, struct err *err)
{
    char path[PATH_MAX], *nodes = nodes_of_job(components);
    snprintf(path, sizeof path, "%s-nodes", book);
    int rc = fs_publish_file(&fs_real, path, nodes, strlen(nodes), err);
    free(nodes);
    return rc;
}

bool slurm_nodes_any_down(const char *book, const char *first_node)
{
    char path[PATH_MAX];
    void *nodes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    snprintf(path, sizeof path, "%s-nodes", book);
    bool noted = fs_read_file(&fs_real, path, LIST_BYTES_MAX, &nodes, &size, &none) == 0 && size;
    bool down = ask_any_down(noted ? nodes : first_node);
    free(nodes);
    return down;
}

void slurm_nodes_address(const char *verb, const char *node, uint64_t until_ms, char *out,
                         size_t size)
{
    char *text;
    struct err err = ERR_INIT;
    const char *argv[] = {"scontrol", "-o", "show", "node", node, NULL};
    out[0] = '\0';
    if (slurm_ask(argv, until_ms, NULL, &text, &err) < 0)
        fprintf(stderr, "viaduct %s: %s\n", verb, err.text);
    else
        slurm_node_address(text, out, size);
    free(text);
    if (!out[0])
        snprintf(out, size, "%s", node);
}
