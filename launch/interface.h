/* The network interface that NCCL should use between the nodes of a site. */
#ifndef VIADUCT_LAUNCH_INTERFACE_H
#define VIADUCT_LAUNCH_INTERFACE_H

#include <stdbool.h>

#define INTERFACE_VARIABLE_BYTES 64
/* "NCCL_SOCKET_IFNAME==eth1", for the interface that has this address. False: the variable is set
 * already, or no interface has the address, as behind address translation. */
bool nccl_interface_variable(const char *host_address, char out[INTERFACE_VARIABLE_BYTES]);

#endif
