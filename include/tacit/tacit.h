/* tacit for programs that train by themselves, in any language: their loop, their optimizer, their memory.
 *
 *   tacit_session *run = tacit_open("gossip-pga");
 *   tacit_set(run, "steps", "1000");
 *   tacit_bind(run, TACIT_PARAMETERS, 0, tensors, count);
 *   tacit_start(run);                                   all processes have the model of rank 0 now
 *   for (each batch) {
 *     if (tacit_begin_step(run, loss, rate) > 0) {
 *       ... update the parameters ...
 *       tacit_end_step(run);
 *     }
 *   }
 *   tacit_end(run), tacit_close(run);
 *
 * Every process is a node; launchers and worlds are those of `tacit run`. Functions of one session are called
 * by one thread at a time; sessions know nothing of each other, but MPI and a launcher's port serve one after
 * the other. Functions that return int give a negative number where something is wrong, which tacit_error
 * explains; the session can then only be closed. Symbols and structs stay as they are within a major version.
 */
#ifndef TACIT_TACIT_H
#define TACIT_TACIT_H

/* NOLINTBEGIN: this is C */
#include <stddef.h>
#ifdef __cplusplus
extern "C" {
#endif

#define TACIT_ABI 1
typedef struct tacit_session tacit_session;

typedef enum tacit_type {
  TACIT_FLOAT32 = 0,
  TACIT_FLOAT64 = 1,
  TACIT_FLOAT16 = 2,
  TACIT_BFLOAT16 = 3
} tacit_type;

/* Memory that the program lends: dense numbers, row after row. Where `data` is null the tensor counts as
 * zero, and nothing is written to it. */
typedef struct tacit_tensor {
  const char* name;
  void* data;
  size_t rows, columns; /* vectors have one row */
  int type;             /* tacit_type */
} tacit_tensor;

typedef enum tacit_role {
  TACIT_PARAMETERS = 0,
  TACIT_GRADIENTS = 1, /* wanted by recipes that average them; as many and as large as the parameters */
  TACIT_STATE = 2,     /* momentum and the like, `number` 0, 1, ...; for recipes that average or reset it */
  TACIT_MEANS = 3,     /* running statistics of the model */
  TACIT_VARIANCES = 4,
  TACIT_LOSS = 5 /* for tacit_wants alone */
} tacit_role;

typedef enum tacit_gradient_status {
  TACIT_GRADIENT_NORMAL = 0,
  TACIT_GRADIENT_OUTSIZED = 1, /* far larger than before, so this rank's model is compared with the others' */
  TACIT_GRADIENT_NOT_FINITE = 2
} tacit_gradient_status;

/* The bits of tacit_step_flags. */
typedef enum tacit_step_flag {
  TACIT_STEP_NEW_GRADIENTS = 1, /* tacit_begin_step has replaced the gradients */
  TACIT_STEP_RESTORED = 2 /* this rank's update was rejected and its model restored; reset the optimizer */
} tacit_step_flag;

int tacit_abi(void);             /* of the library, to be compared with TACIT_ABI */
const char* tacit_version(void); /* "0.1.0" */
const char* tacit_error(void);   /* what went wrong last in this thread, until the next failure there */

/* A recipe: its name (`tacit list recipes`), a .toml file's path, or TOML text. Null where there is none. */
tacit_session* tacit_open(const char* recipe);
/* Before the start: a key of the recipe (`tacit list keys`), or one of
 *   world    as tacit run has it; otherwise what the launcher calls for
 *   steps    that the program means to take, for schedules that want to know, and for samples
 *   folder   for run.jsonl, samples, checkpoints and a report; nothing is written without one
 *   sample, save, keep, resume, least    as tacit run has them
 *   batch, epoch    samples a step, which averages weigh, and steps an epoch, for schedules
 *   state    vectors of TACIT_STATE that will be bound
 *   timeout_s    seconds without progress after which waiting for a peer fails
 *   guard    0 turns off the rejection of non-finite and outsized updates, and saves a copy of the model
 *   average_in_backward    1 if the program can call tacit_average_gradients; see tacit_wants */
int tacit_set(tacit_session* session, const char* key, const char* value);
/* Lends memory, which the library looks at and changes only while the program is in one of these functions.
 * May be called again between steps, and between tacit_begin_step and tacit_end_step, where tensors have
 * moved. */
int tacit_bind(tacit_session* session, int role, int number, const tacit_tensor* tensors, size_t count);

/* Before the start: 1 where the others are under way, and this process is about to join them (`least`). */
int tacit_joins(tacit_session* session);
/* Brings all processes together. All must have bound tensors of the same names and shapes. Loops go on from
 * the step that tacit_news calls `steps`, where a run is resumed or joined. */
int tacit_start(tacit_session* session);
int tacit_rank(const tacit_session* session); /* before the start: what the launcher says */
int tacit_size(const tacit_session* session);
/* 1, and more each time that processes have gone or come, where others may go on (`least`): rank and size are
 * others then, and data are to be dealt anew. */
int tacit_generation(const tacit_session* session);
/* How many vectors of a role the recipe looks at, which must then be bound: of gradients 0, 1, or 2 where
 * processes exchange nothing else, or 3 where in addition tacit_average_gradients must be called before each
 * step. Of TACIT_LOSS 1 where the recipe or a sample looks at it. After the start.
 */
int tacit_wants(const tacit_session* session, int role);

/* Before a step whose loss is not told: any number that tells its batch from others, as one of its gradient.
 * Ranks whose first batches are all the same are warned that they work in vain. */
int tacit_mark(tacit_session* session, double mark);
/* While a batch's gradients are computed: that of one tensor, by its place among those that are bound, is
 * final and lies at `data`. Recipes that average gradients in buckets, as `gradients = "bf16(bucket=1)"`
 * does, send it ahead over tcp; others wait for the step. Tensors that the program uses last come first, each
 * once a step. */
int tacit_gradient_done(tacit_session* session, size_t tensor, void* data);
/* Replaces the gradients with their average over all ranks, so that the program can clip it. All ranks call
 * this equally often in a step. `status` is a tacit_gradient_status. `present` is null or has a flag per
 * tensor: on entry whether this rank has that gradient, on return whether any rank has. Returns 1, or 0 if
 * some rank's gradient was unusable: nothing has been averaged then, and the step must be skipped. */
int tacit_average_gradients(tacit_session* session, int status, unsigned char* present);
/* Reports that the program has loaded parameters, for example from a file, and whether that has `changed`
 * them. Before the next step, those of the lowest rank with a change become the shared model instead of
 * counting as an update. Any rank may call this before the first step and after tacit_load; otherwise all
 * ranks must, after the same step. */
int tacit_replace_model(tacit_session* session, int changed);
/* A batch has been taken and its gradients lie in their tensors. `loss`: NaN if it is not known, which
 * adaptive schedules refuse. `rate`: the learning rate; 0 or less says that the step is to be left out, since
 * its gradients are not finite, say. 1: the program now makes its update and calls tacit_end_step; 2: the
 * same, but some process had gradients that are not finite and was left out. 0: no update is to be made; the
 * step is over. */
int tacit_begin_step(tacit_session* session, double loss, double rate);
/* The same at any rate, also at 0: what is left out is said by `usable` = 0 alone. */
int tacit_begin_step_if(tacit_session* session, double loss, double rate, int usable);
/* 1: the optimizer's state has been reset, and what else it counts, as Adam its steps, begins anew. */
int tacit_end_step(tacit_session* session);
/* Returns what has happened since the last tacit_begin_step began, as tacit_step_flag bits. */
int tacit_step_flags(const tacit_session* session);
/* The update has been made: what is to be sent leaves while the program does something else, as reading its
 * next batch, until it calls tacit_end_step. What is lent must rest meanwhile. */
int tacit_leave_step(tacit_session* session);

/* Parameters and statistics become the average of all nodes', and again those of this node. Between steps;
 * all processes do it after the same step. After tacit_end both do nothing. */
int tacit_average(tacit_session* session);
int tacit_restore(tacit_session* session);

/* All that this node carries from step to step, its parameters among it, into a file and back. Between steps;
 * a state is loaded into a session of the same recipe and tensors, by all processes alike. Where rank 0 alone
 * has saved, all load that: what belonged to a rank, as what codecs had left to say, begins anew. */
int tacit_save(tacit_session* session, const char* path);
int tacit_load(tacit_session* session, const char* path);

/* How the run stands, on rank 0, as one line of JSON that lives until the next call: what `tacit run --json`
 * sums up, with the numbers of the last sample, and `warnings`, a list of those that it would print. */
const char* tacit_news(tacit_session* session);
int tacit_warnings(const tacit_session* session); /* how many there are by now */
/* Reports that this rank has no more batches, and returns when all ranks have. They then hold the same
 * parameters and statistics. */
int tacit_end(tacit_session* session);
/* For a process that exits without tacit_end and cannot tell whether it has succeeded. Returns 0 if all ranks
 * call this after the same step: none needs this one any more, and tacit_end may follow. Fails if a rank
 * trains on, or none makes a step for `timeout_s`; ranks that need this one then get an error that names it.
 */
int tacit_meet_at_exit(tacit_session* session, double timeout_s);
/* After a step: this process wants to end before the others, as on a machine that is about to be taken away.
 * 1: they have what it has learnt, and go on where they may (`least`); the model stays as it is here. 0: not
 * yet; train on, and ask again after the next step. Such a process ends with code 143, or `tacit launch`
 * takes the job for done. */
int tacit_leave(tacit_session* session);
/* Frees the session. One that was started and not ended is given up, and all other processes fail with an
 * error that names this rank. */
void tacit_close(tacit_session* session);

#ifdef __cplusplus
}
#endif

#endif /* NOLINTEND */
