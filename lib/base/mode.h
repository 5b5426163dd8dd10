/* The three modes of a run, which the spec's key `parallel` chooses. */
#ifndef VIADUCT_BASE_MODE_H
#define VIADUCT_BASE_MODE_H

/* In both modes without lanes, the user's program owns the loop and the optimizer. */
enum run_mode {
    MODE_LANES,    /* a built-in model, or a C program */
    MODE_SCRIPT,   /* `parallel: script`: a script that calls viaduct.join */
    MODE_TORCHRUN, /* `parallel: torchrun`: an unchanged program */
};

#endif
