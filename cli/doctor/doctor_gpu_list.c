/* The GPUs of this host and what lies near them, as `viaduct doctor` lists them. */
#include <stdio.h>

#include "lib/base/base.h"
#include "cli/doctor/doctor_gpus.h"
#include "lib/base/text/size_text.h"
#include "lib/device/device.h"

int doctor_open_gpu(unsigned index, struct device **out, struct err *err)
{
    char name[16];
    snprintf(name, sizeof name, "cuda:%u", index);
    return device_open(name, out, err);
}

/* The GPUs whose memory this one can access directly: "1,2". */
static void find_peers(unsigned index, unsigned count, char *out, size_t size)
{
    struct device *d, *peer;
    struct err ignored = ERR_INIT; /* probe_gpu reports a GPU that does not open */
    size_t n = 0;
    *out = '\0';
    if (doctor_open_gpu(index, &d, &ignored) < 0)
        return;
    for (unsigned i = 0; i < count && n < size; i++) {
        if (i == index || doctor_open_gpu(i, &peer, &ignored) < 0)
            continue;
        if (device_enable_peer(d, peer, &ignored) == 0)
            n += (size_t)snprintf(out + n, size - n, "%s%u", n ? "," : "", i);
        device_close(peer);
    }
    device_close(d);
}

void doctor_list_gpus(bool json)
{
    struct gpu_list list;
    struct gpu_neighbours near[GPUS_MAX];
    struct err none = ERR_INIT;
    if (device_list_gpus(&list, &none) < 0)
        return;
    machine_neighbours(&list, near);
    for (unsigned i = 0; i < list.count; i++) {
        const struct gpu_info *g = &list.gpu[i];
        char cores[120], name[600], nic[400], peers[4 * GPUS_MAX];
        find_peers(i, list.count, peers, sizeof peers);
        cores_text(&near[i].cores, cores, sizeof cores);
        json_quote(name, sizeof name, g->name);
        json_quote(nic, sizeof nic, near[i].nic);
        if (json)
            printf("%s{\"name\":%s,\"memory_bytes\":%llu,\"capability\":%u,\"pci\":\"%s\","
                   "\"cores\":\"%s\",\"nic\":%s,\"peers\":[%s]}",
                   i ? "," : "", name, (unsigned long long)g->memory_bytes, g->capability, g->pci,
                   cores, nic, peers);
        else
            printf("%26scuda:%u %s, %s, capability %u.%u, cores %s, NIC %s, peers %s\n", "", i,
                   g->name, SIZE_TEXT(g->memory_bytes), g->capability / 10, g->capability % 10,
                   *cores ? cores : "unknown", *near[i].nic ? near[i].nic : "none",
                   *peers ? peers : "none");
    }
}
