/* Part of jobs.h: the connections of joined sites, with `parallel: torchrun`. */
#ifndef VIADUCT_JOBS_CONNECTIONS_H
#define VIADUCT_JOBS_CONNECTIONS_H

#include <stdint.h>

struct job_spec;
struct job_site;

#define USUAL_CONNECTIONS 60 /* a cloud's NAT gives a machine 64 ports */
#define CONNECTIONS_TEXT_BYTES 300
const struct job_site *job_gateway_site(const struct job_spec *spec); /* of coordinator.door */
/* Then the sites' notes have one shard, and no process has a second link to the coordinator. */
bool job_saves_connections(const struct job_spec *spec);
/* How many servers of another site each rank uses for large messages; 0: all. */
uint32_t job_site_lines(const struct job_spec *spec, const struct job_site *site);
/* The most that a node holds to one gateway; 0: the site does not join, or there is no gateway. */
uint32_t job_node_connections(const struct job_spec *spec, const struct job_site *site);
void job_connections_text(const struct job_spec *spec, const struct job_site *site,
                          char out[CONNECTIONS_TEXT_BYTES]);

#endif
