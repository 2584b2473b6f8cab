/* The ranks of a launch, between which the PyTorch front end runs several sessions and its own collectives.
 *
 * This header is private: it is not installed, and changes together with the Python package.
 *
 * The ranks exchange heartbeats, so that all learn of a failure. Their connections pass through the machines'
 * gateways; see docs/concepts/membership.md. Only one thread may call tacit_set_job, tacit_job_copy,
 * tacit_job_end and tacit_job_close; the other functions are thread-safe. A negative result is a
 * tacit_status.
 */
#ifndef TACIT_PRIVATE_JOB_H
#define TACIT_PRIVATE_JOB_H

#include "tacit/tacit.h"

/* NOLINTBEGIN: this is C */
#ifdef __cplusplus
extern "C" {
#endif

typedef struct tacit_job tacit_job;

/* Consecutive bytes of a model, at most a few megabytes. Any checksum serves if all ranks use the same. */
typedef struct tacit_weight_piece {
  unsigned long long size, checksum;
} tacit_weight_piece;

/* Access to weights of any type and on any device. The callbacks follow the rules of tacit/device.h. */
typedef struct tacit_weights {
  size_t struct_size; /* sizeof(tacit_weights) */
  void* user;
  const tacit_weight_piece* pieces; /* of the same sizes on all ranks */
  size_t piece_count;
  double timeout_s; /* without progress */
  /* Copy a piece to or from host memory, which need not be aligned. */
  int (*read)(void* user, size_t piece, void* to);
  int (*write)(void* user, size_t piece, const void* from);
  /* Is called after each transfer, and about every 0.1 s during a wait. */
  int (*poll)(void* user);
} tacit_weights;

/* Waits until all ranks have joined, and stores the job in `*job`, or null on failure. Under `tacit launch`,
 * the first machine's flags apply. Under torchrun, `options` takes their place: null, or a JSON object with
 * any of "method", "steps", "steps_per_epoch", "ranks_per_site", "share", "min_nodes", "heartbeat_timeout",
 * "trusted_network", "site_batch_norm", "mbit" and "rtt_ms". Collective. */
int tacit_job_open(const char* options, tacit_job** job);

/* Returns a JSON object that is valid until tacit_job_close. It has this process's "rank", a list of all
 * "ranks" with their "machine", "host" and "site", the number of "restarts", and the options "method",
 * "steps", "steps_per_epoch", "share", "min_nodes", "trusted_network", "site_batch_norm", "mbit" and
 * "rtt_ms". */
const char* tacit_job_describe(const tacit_job* job);

/* Returns a new stream socket, which the caller owns, to a rank that makes the same call. It does not wait
 * for that rank. The socket closes if the connection fails. */
int tacit_job_connect(tacit_job* job, int peer, const char* name);

/* Returns a port of 127.0.0.1 that leads to a TCP server on rank 0. Processes of other users cannot connect
 * to either. The first call on rank 0 stores the server's listening socket, which the caller then owns; any
 * other stores -1. */
int tacit_job_store(tacit_job* job, int* server_socket);

/* Makes a session communicate with the sessions of `count` ranks of the job, which include this one and all
 * make the same call. Their order gives the session's ranks. The job must stay open until tacit_end has
 * succeeded, or until tacit_close. It cannot be combined with the settings `backend` and `min_ranks`. Must be
 * called before tacit_start. */
int tacit_set_job(tacit_session* session, tacit_job* job, const int* ranks, size_t count);

/* Copies the weights of the first of `count` ranks to the others, which include this one and all make the
 * same call. Sends only the pieces whose checksums differ, with a progress bar on stderr, and returns 1 if
 * there are any, or else 0. */
int tacit_job_copy(tacit_job* job, const int* ranks, size_t count, const tacit_weights* weights);

/* Stores a JSON object about this machine in `*json`, which is valid until this thread's next call:
 *
 *   "sent_bytes"    to the other machines, including all headers
 *   "is_starting"   whether the files of "share" have yet to arrive, and the "error" if they cannot
 *   "checkpoint"    the time of the latest one in this machine's mirror, if any
 *   "is_sending"    whether another machine is downloading a checkpoint from this one
 *   "must_restart"  whether the caller should call tacit_job_restart, so that lost machines can be replaced
 *
 * About once per second, in an optimizer's step, the first rank of a machine passes a `summary` of its
 * training. That shows that it is not saving, and the launcher prints the last one if the rank dies. An empty
 * summary withdraws it. Other calls pass null. With a summary, `min_save_bytes` tells a checkpoint from other
 * files. */
int tacit_job_status(tacit_job* job, const char* summary, size_t min_save_bytes, const char** json);

/* Returns TACIT_ERROR_PEER_LOST as soon as the job has failed or dropped this rank, or else the number of the
 * latest generation after `timeout_s`. */
int tacit_job_check(tacit_job* job, double timeout_s);

/* With "min_nodes", a job continues without lost machines, in a new generation. Its sessions and copies adapt
 * by themselves. The caller's own operations must use the following four functions, so that all survivors
 * complete one, or all repeat it. */

/* Returns a JSON object with the latest "generation", its "ranks" and the "reason" for it. It is valid until
 * this thread's next call. */
const char* tacit_job_members(const tacit_job* job);

/* Announces that this rank holds the result of an operation. No other one may have its name meanwhile. A
 * voter that falls twice `timeout_s` behind counts as lost. */
int tacit_job_vote(tacit_job* job, int generation, const char* operation, const int* voters, size_t count,
                   double timeout_s);

typedef enum tacit_outcome {
  TACIT_PENDING = 0,
  TACIT_COMMITTED = 1, /* all voters have voted */
  TACIT_ABORTED = 2    /* a later generation has begun first */
} tacit_outcome;

/* Waits for at most `timeout_s`, and returns an operation's tacit_outcome. It returns a commit only once. */
int tacit_job_outcome(tacit_job* job, int generation, const char* operation, double timeout_s);

/* Reports a peer that this rank cannot reach, or that `is_late`. A later generation follows, unless the job
 * fails. */
int tacit_job_report(tacit_job* job, int generation, int peer, const char* reason, int is_late);

/* Fails the job on all ranks, unless it has failed already or continues without this machine, and waits
 * briefly until they know. */
int tacit_job_abort(tacit_job* job, const char* reason);

/* Like tacit_job_abort, for the restart that tacit_job_status has asked for. */
int tacit_job_restart(tacit_job* job);

/* Returns 1 if tacit_job_restart, on any rank, is what has stopped the job, and otherwise 0. */
int tacit_job_is_restarting(const tacit_job* job);

/* Returns 1 to the first rank of this machine that calls it, which should tell the user why the job has
 * failed, and 0 to the others. */
int tacit_job_claim_report(tacit_job* job);

/* Reports that this rank is about to fail, and that a restart would fail in the same way. */
int tacit_job_forbid_restart(tacit_job* job);

/* Waits until all ranks have finished. A rank that exits afterwards has not failed. Collective. */
int tacit_job_end(tacit_job* job);

/* Closes all connections, and frees the job, which may be null. */
void tacit_job_close(tacit_job* job);

/* The log of a run, in the files that `tacit run` writes; see docs/reference/file-formats.md. It needs no
 * job, and is not thread-safe. */
typedef struct tacit_log tacit_log;

/* Creates the directory, replaces any log in it, and stores the new one in `*log`, or null on failure. `run`
 * is a JSON object with "method", "name" (for reports), "task", "backend", "nodes", "steps" and "seed", and
 * optionally a list of "warnings". */
int tacit_log_open(const char* directory, const char* run, tacit_log** log);

/* Appends a JSON object with metrics, such as {"step": 10, "train/loss": 2.5}. Steps must increase. */
int tacit_log_write(tacit_log* log, const char* metrics);

/* Records the nodes that remain in a later generation. */
int tacit_log_members(tacit_log* log, int generation, const int* nodes, size_t count, const char* reason);

/* Frees the log. If `has_finished` is nonzero, marks the run as complete first. */
int tacit_log_close(tacit_log* log, int has_finished);

#ifdef __cplusplus
}
#endif
/* NOLINTEND */

#endif
