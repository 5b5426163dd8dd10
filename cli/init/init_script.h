/* The training script that `viaduct init --torch` writes. */
#ifndef VIADUCT_CLI_INIT_SCRIPT_H
#define VIADUCT_CLI_INIT_SCRIPT_H

extern const char init_script[];

#endif
