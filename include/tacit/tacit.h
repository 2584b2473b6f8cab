/* The C API of tacit: communication-efficient data-parallel training for a caller that has its own training
 * loop, optimizer and tensors.
 *
 * The library decides when the ranks communicate, and does so. It leaves models, gradients, optimizers and
 * data to the caller, and does not start processes. For tensors on a GPU, see tacit/device.h. A C++ program
 * can use tacit/session.h instead, and a PyTorch script needs no header at all.
 *
 * Error checks are omitted from this example:
 *
 *   tacit_session* session;
 *   tacit_open("auto", &session);
 *   tacit_set(session, "steps", "1000");
 *   tacit_bind(session, TACIT_PARAMETERS, 0, parameters, count);
 *   tacit_bind(session, TACIT_GRADIENTS, 0, gradients, count);
 *   tacit_start(session);
 *   for (each batch) {
 *     ... compute the loss and the gradients ...
 *     if (tacit_begin_step(session, loss, lr, 1) == TACIT_UPDATE_APPLY) {
 *       ... update the parameters ...
 *       tacit_end_step(session);
 *     }
 *   }
 *   tacit_end(session);
 *   tacit_close(session);
 *
 * Ranks. Each process is one rank. Launchers and backends are the same as for `tacit run`. A function marked
 * "Collective" must be called by all ranks after the same step.
 *
 * Threads. Only one thread at a time may use a session. Sessions are independent, except that MPI and a
 * launcher's port serve one session at a time. A forked child may only close a session that it inherits.
 *
 * Ownership. The library copies strings and structs. Tensor memory belongs to the caller.
 *
 * Errors. A function that can fail returns a negative tacit_status, and tacit_last_error describes the
 * failure. The session remains usable after
 *   - TACIT_ERROR_CALL_ORDER,
 *   - any failure of tacit_set, tacit_bind or a tacit_set_* function, and
 *   - TACIT_ERROR_IO from a function that saves or loads a state.
 * After any other failure, the session can only be closed.
 *
 * Compatibility. Functions and structs do not change as long as TACIT_ABI stays the same.
 */
#ifndef TACIT_TACIT_H
#define TACIT_TACIT_H

/* NOLINTBEGIN: this is C */
#include <stddef.h>
#ifdef __cplusplus
extern "C" {
#endif

#define TACIT_ABI 24

typedef struct tacit_session tacit_session;

typedef enum tacit_status {
  TACIT_OK = 0,
  TACIT_ERROR_INVALID_ARGUMENT = -1, /* an argument, setting or recipe is invalid, or differs between ranks */
  TACIT_ERROR_CALL_ORDER = -2,       /* the call is not allowed in the session's current state */
  TACIT_ERROR_TIMEOUT = -3,          /* another rank did not connect or make progress in time */
  TACIT_ERROR_PEER_LOST = -4,        /* another rank failed, exited or became unreachable */
  TACIT_ERROR_INTERRUPTED = -5,      /* the interrupt callback requested an abort */
  TACIT_ERROR_IO = -6,               /* a file cannot be read or written, is corrupt or does not match */
  TACIT_ERROR_CALLBACK = -7,         /* a callback from tacit/device.h failed */
  TACIT_ERROR_OTHER = -8             /* any other failure, such as divergence or lack of memory */
} tacit_status;

typedef enum tacit_dtype {
  TACIT_FLOAT32 = 0,
  TACIT_FLOAT64 = 1,
  TACIT_FLOAT16 = 2,
  TACIT_BFLOAT16 = 3
} tacit_dtype;

/* A dense, row-major tensor in the caller's memory. If `data` is null, it reads as zeros and is never
 * written. */
typedef struct tacit_tensor {
  const char* name;
  void* data;
  size_t rows, columns; /* a vector has one row */
  int dtype;            /* a tacit_dtype */
} tacit_tensor;

/* The purpose of a list of bound tensors. Gradients and optimizer state have the shapes of the parameters. */
typedef enum tacit_role {
  TACIT_PARAMETERS = 0,
  TACIT_GRADIENTS = 1,       /* required depending on tacit_method_flags */
  TACIT_OPTIMIZER_STATE = 2, /* momentum and similar; required depending on tacit_method_flags */
  TACIT_RUNNING_MEANS = 3,   /* of normalization layers; optional */
  TACIT_RUNNING_VARIANCES = 4
} tacit_role;

/* The result of tacit_begin_step. */
typedef enum tacit_update { TACIT_UPDATE_SKIP = 0, TACIT_UPDATE_APPLY = 1 } tacit_update;

/* The bits of tacit_step_flags. */
typedef enum tacit_step_flag {
  /* tacit_begin_step replaced the bound gradients. */
  TACIT_STEP_NEW_GRADIENTS = 1,
  /* This rank's update was rejected and its model restored. The caller should reset its optimizer. */
  TACIT_STEP_RESTORED = 2,
  /* Some rank's gradient was not finite and was excluded from the average. */
  TACIT_STEP_GRADIENT_EXCLUDED = 4,
  /* tacit_end_step reset the bound optimizer state. The caller should reset the rest, such as Adam's step. */
  TACIT_STEP_OPTIMIZER_RESET = 8
} tacit_step_flag;

/* The bits of tacit_method_flags. */
typedef enum tacit_method_flag {
  TACIT_METHOD_LOOKAHEAD = 1,       /* it adds sparse updates to a shared model, as `auto` does */
  TACIT_METHOD_GRADIENTS = 2,       /* it reads gradients */
  TACIT_METHOD_LOSS = 4,            /* its schedule adapts to the loss */
  TACIT_METHOD_OPTIMIZER_STATE = 8, /* it averages or resets the optimizer's state */
  TACIT_METHOD_RUN_LENGTH = 16,     /* it needs the setting `steps`, given the current `steps_per_epoch` */
  TACIT_METHOD_EQUAL_WEIGHTS = 32,  /* it can keep the weights of all ranks equal after every step */
  TACIT_METHOD_DENSE = 64           /* it sends whole vectors, and keeps no copy of the model */
} tacit_method_flag;

/* The state of a run after a step. Unknown values are NaN. */
typedef struct tacit_record {
  long step;             /* completed steps */
  long period;           /* between global averages, or 0 if none will follow */
  long averages;         /* so far */
  double time_s, wait_s; /* since the start, and the part of it spent waiting for messages */
  double bytes;          /* sent by a node */
  double train_loss;     /* the mean since the previous record */
  double loss;           /* of the averaged model */
  double consensus_distance;
} tacit_record;

/* ---- Library ---- */

/* Returns the TACIT_ABI with which the library was built. */
int tacit_abi(void);
/* Returns the library's version, such as "0.1.0". */
const char* tacit_version(void);
/* Returns the message of the last failure on this thread. It is valid until the thread's next failure. */
const char* tacit_last_error(void);

/* ---- Setup ---- */

/* Creates a session and stores it in `*session`, or null on failure. `method` is written as on the command
 * line, such as "gossip-pga(period=8, topology=ring)", or is null for "auto". Returns a tacit_status. */
int tacit_open(const char* method, tacit_session** session);

/* Sets one of the following, before tacit_start. Returns a tacit_status.
 *
 *   backend              Backend spec, as in `tacit run --backend`. Default: chosen from the launcher.
 *   steps                Planned number of steps. Some schedules require it.
 *   min_ranks            Enables elastic membership: training continues while this many ranks remain.
 *   timeout_s            Seconds without progress after which waiting for a peer fails.
 *   output_dir           Directory for run.jsonl, metrics and the final model. Default: none.
 *   log_every            Steps between log records.
 *   resumed_step         The step of the state that the caller will load. Earlier log records are kept.
 *   batch_size           Samples per step on this rank, which is its weight in averages.
 *   steps_per_epoch      For schedules that are defined in epochs.
 *   state_count          Number of TACIT_OPTIMIZER_STATE lists that the caller can bind, such as 2 for Adam.
 *   adaptive_optimizer   1 if the optimizer normalizes gradients, as Adam does. `auto` then trains faster.
 *                        With AdamW, also call tacit_set_weight_decay.
 *   embeddings           Names of the parameters whose rows are looked up, as by token; one per line.
 *   guard                0 accepts non-finite and outlier updates.
 *   threads              Threads that compress and apply updates in host memory. Default: 1.
 *   require.NAME         Any text that must be equal on all ranks, such as a checksum of frozen weights.
 */
int tacit_set(tacit_session* session, const char* key, const char* value);

/* Binds `count` tensors to a tacit_role. `index` selects the list for TACIT_OPTIMIZER_STATE and is 0
 * otherwise. The library accesses their memory only during calls on this session. Tensors that have moved may
 * be bound again, also within a step, but their number and sizes must not change. Returns a tacit_status. */
int tacit_bind(tacit_session* session, int role, int index, const tacit_tensor* tensors, size_t count);

/* Registers a function that is polled on the calling thread, about every 0.1 s, while a call on this session
 * waits. A nonzero result aborts the run on all ranks, and the call fails with TACIT_ERROR_INTERRUPTED. It
 * is not polled with MPI, and must not use the session. Must be called before
 * tacit_start. Returns a tacit_status. */
int tacit_set_interrupt_callback(tacit_session* session, int (*interrupted)(void* user), void* user);

/* Connects to the other ranks and copies rank 0's model to those whose checksums differ. All ranks must have
 * bound parameters of the same names, shapes and types. After joining, the training loop should
 * continue from the "steps" entry of tacit_stats. Collective. Returns a tacit_status. */
int tacit_start(tacit_session* session);

/* ---- Queries. These do not communicate. ---- */

/* Return this process's rank and the number of ranks; before tacit_start, as set by the launcher. */
int tacit_rank(const tacit_session* session);
int tacit_size(const tacit_session* session);
/* Returns the generation, which starts at 1 and increases with each membership change. Rank and size may
 * change with it, so the caller should shard its data again. */
int tacit_generation(const tacit_session* session);

/* Returns the tacit_method_flag bits of the method, also before tacit_start, or an error. */
int tacit_method_flags(const tacit_session* session);

/* Returns the tacit_step_flag bits of the current step, or of the last one if none is in progress. */
int tacit_step_flags(const tacit_session* session);
/* Stores a line of JSON in `*json`, valid until the next call of this function or tacit_close. It holds the
 * summary that `tacit run --json` prints, as of the last log record (only rank 0 receives those), and a list
 * of "warnings". With `auto`, "plan" has the current "period", the "bits" per parameter of a message,
 * "step_ratio", the predicted steps relative to synchronous training, and "all_reduce_steps", the time of a
 * float32 all-reduce in steps. Returns a tacit_status. */
int tacit_stats(tacit_session* session, const char** json);
/* Stores this rank's current counters. The losses and the consensus distance are unknown. Returns a
 * tacit_status. */
int tacit_progress(tacit_session* session, tacit_record* record);
/* Returns the length of the list of warnings in tacit_stats. */
int tacit_warning_count(const tacit_session* session);
/* Returns an element of that list, which is valid until the next call on the session, or null. */
const char* tacit_warning(const tacit_session* session, int index);

/* ---- Training steps ---- */

/* Begins a step after the caller has computed a batch's gradients. `loss` is NaN if unknown, which schedules
 * that adapt to the loss reject. `lr` is the learning rate of this step. `valid` is 0 to exclude this rank's
 * batch, for example after an overflow; `lr` may then be 0 if it is unknown. Returns an error or
 *   TACIT_UPDATE_APPLY  The caller must update the parameters and call tacit_end_step.
 *   TACIT_UPDATE_SKIP   The step is over, and the caller must not update the parameters. */
int tacit_begin_step(tacit_session* session, double loss, double lr, int valid);

/* Ends the step, and synchronizes with other ranks if the method's schedule requires it. Returns a
 * tacit_status. */
int tacit_end_step(tacit_session* session);

/* Replaces the measured duration of the following steps, for a caller that times them on its device or
 * evaluates between them. Optional. Returns a tacit_status. */
int tacit_set_step_time(tacit_session* session, double seconds);

/* Declares the optimizer's decoupled weight decay, as in AdamW: each update from the next tacit_end_step on
 * multiplies parameter tensor k by 1 - lr * decays[k]. With the setting `adaptive_optimizer`, `auto` then
 * scales and compresses only the rest of the update. Leave out an L2 penalty that is added to the gradient.
 * `count` is the number of parameter tensors. Call it after tacit_start, and again if the values change.
 * For a tensor with its own rate own_lr, pass decay * own_lr / lr. Optional. Returns a tacit_status. */
int tacit_set_weight_decay(tacit_session* session, const double* decays, size_t count);

/* ---- Evaluation and checkpoints. Call these between steps. Each returns a tacit_status. ---- */

/* Replaces the parameters and running statistics with their average over all ranks. Collective. Does nothing
 * after tacit_end. */
int tacit_average_model(tacit_session* session);
/* Restores this rank's own model after tacit_average_model. Does nothing after tacit_end. */
int tacit_restore_model(tacit_session* session);

/* Writes this rank's state, including its parameters, to a file. */
int tacit_save(tacit_session* session, const char* path);
/* Loads a file that tacit_save wrote with the same method and tensors. If all ranks load rank 0's file,
 * per-rank state such as error-feedback residuals is reset, and the result is 1. If any rank's file is
 * unusable, all ranks fail with TACIT_ERROR_IO and keep their state. Collective. */
int tacit_load(tacit_session* session, const char* path);

/* ---- Shutdown ---- */

/* Reports that this rank has no more batches, and blocks until all ranks have done so. They then hold the
 * same parameters and running statistics. Ranks may have taken different numbers of steps. Returns a
 * tacit_status. */
int tacit_end(tacit_session* session);

/* Requests that this rank leave the job early, for example on a preemption notice. Call it after a step.
 * Returns an error, 0 if the caller must train another step and call it again, or 1 once the other ranks have
 * received this rank's progress. They continue if min_ranks allows it. The process
 * should then exit with code 143, since `tacit launch` treats code 0 as the end of the job. */
int tacit_request_leave(tacit_session* session);

/* Checks whether all ranks are exiting after the same step. It is meant for exit handlers, which cannot tell
 * whether training succeeded. After TACIT_OK this rank can exit, and tacit_end may follow. Fails if a
 * rank continues training, or if no rank takes a step for `timeout_s` seconds; ranks that need this one then
 * fail with an error that names it. */
int tacit_exit_barrier(tacit_session* session, double timeout_s);

/* Frees the session, which may be null. If it was started but not ended, the run is aborted, and the other
 * ranks fail with an error that names this rank. */
void tacit_close(tacit_session* session);

/* ---- Simulation ---- */

/* A run of many nodes on the calling thread. A callback returns 0, or else ends the run. */
typedef struct tacit_simulation {
  const char* method;     /* as for tacit_open */
  const char* optimizer;  /* such as "sgd(lr=0.1, momentum=0.9)", or null for the method's own */
  const char* backend;    /* such as "sim(nodes=100, gbit_per_s=1, step_ms=10)" */
  const char* output_dir; /* for the files that `tacit run` writes, or null */
  long steps, steps_per_epoch, log_every; /* the last two may be 0 */
  long seed;                              /* of codecs and topologies */
  float* parameters;                      /* the initial model, which becomes the final averaged one */
  size_t size;
  void* user;
  /* Stores the gradient and the loss of a node's batch in a step. */
  int (*gradient)(void* user, int node, long step, const float* x, float* gradient, double* loss);
  /* Stores the loss of the averaged model, for each record. Optional. */
  int (*evaluate)(void* user, const float* x, double* loss);
  /* Receives each record, with means over the nodes and simulated times. Optional. */
  int (*record)(void* user, const tacit_record* record);
} tacit_simulation;

/* Runs a simulation, and prints any warnings. A build with TACIT_TOOLS=OFF lacks this function. Returns a
 * tacit_status. */
int tacit_simulate(const tacit_simulation* simulation);

#ifdef __cplusplus
}
#endif

#endif /* NOLINTEND */
