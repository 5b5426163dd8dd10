/* Failpoints: named places where a test makes this process die, stop or fail.
 * VIADUCT_FAILPOINT=name:action[:n][,...]: at the n-th pass (default 1) of that name in a process,
 * the action happens: kill (SIGKILL to itself), stop (SIGSTOP), exit (_exit(1)), busy (this thread
 * works for 6 s), hang (it sleeps for good). Each entry fires once in a run, whatever is
 * relaunched: whoever creates its token file in the run's state folder first. Without the variable
 * a pass costs one load. name:slow[:ms] sleeps at every pass (default 1 ms): for tests that need a
 * run to last, on machines of any speed. It stops sleeping once the test creates its token file,
 * failpoint-NAME-slow-MS. name:gate does nothing until the test creates failpoint-NAME-gate-1. Then
 * each pass adds its pid to that file, and waits until the test empties or removes it. */
#ifndef VIADUCT_BASE_FAILPOINT_H
#define VIADUCT_BASE_FAILPOINT_H

enum failpoint {
    FAIL_WORKER_JOIN,
    FAIL_WORKER_LANES,
    FAIL_WORKER_REDUCE,
    FAIL_WORKER_CONTRIBUTE,
    FAIL_WORKER_PULL,
    FAIL_WORKER_GATHER,
    FAIL_WORKER_STEP,     /* after a local step */
    FAIL_WORKER_SNAPSHOT, /* before its snapshot is complete */
    FAIL_PS_JOIN,
    FAIL_PS_STORE,
    FAIL_PS_PREPARED,
    FAIL_PS_APPLY,
    FAIL_PS_PUBLISH,
    FAIL_PS_COPY,
    FAIL_PS_SNAPSHOT,
    FAIL_PS_PART,
    FAIL_COORDINATOR_START,
    FAIL_COORDINATOR_APPEND,
    FAIL_COORDINATOR_COMMIT,
    FAIL_COORDINATOR_VIEW,
    FAIL_COORDINATOR_CHECKPOINT,
    FAIL_AGENT_START,
    FAIL_AGENT_LAUNCH,
    FAIL_AGENT_MANIFEST,
    FAIL_AGENT_PUBLISH,
    FAIL_AGENT_EXPORT,
    FAIL_EXPORT_START,
    FAIL_EXPORT_WRITE,
    FAIL_EXPORT_RENAME,
    FAIL_REGISTRY_STORED,
    FAIL_REGISTRY_VERIFIED,
    FAIL_REGISTRY_MOVED,
    FAIL_REGISTRY_RENDER,
    FAIL_VERSION_PROPOSE, /* `viaduct apply` has its snapshot */
    FAIL_VERSION_CHECK,   /* `viaduct join` has fetched a proposed version */
    FAIL_VERSION_AGREE,   /* the coordinator has all answers */
    FAIL_VERSION_PAUSE,   /* before it writes the mark of the pause */
    FAIL_VERSION_END,     /* it has asked the program to end */
    FAIL_VERSION_FOLLOW,  /* `viaduct run` has chosen the next version */
    FAIL_VERSION_BEGIN,   /* it has named that version */
    FAIL_VERSION_PLACE,   /* `viaduct join` has placed the code, but not the spec */
    FAIL_VERSION_JUDGE,   /* before the outcome of a trial is written */
    FAIL_VERSION_JUDGED,
    FAILPOINTS
};
const char *failpoint_name(enum failpoint f); /* "worker-join" */
/* Once, at the start of a role: state_dir holds the token files. Unknown names or actions: the text
 * of what is wrong, else NULL. */
const char *failpoint_init(const char *state_dir);
/* For a command beside the roles of that run or site. Those report a wrong entry. */
void failpoint_init_below(const char *dir);
void failpoint(enum failpoint f);

#endif
