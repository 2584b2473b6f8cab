/* Callbacks for tensors and networks that the library cannot access directly, such as GPU tensors and a
 * process group. Every method works through these callbacks.
 *
 * A callback that returns int returns 0 on success. Any other value ends the run with TACIT_ERROR_CALLBACK,
 * except as described for tacit_network. Unless noted otherwise, callbacks run one at a time on the thread
 * that called into the session. They must not call functions of that session.
 *
 * Each struct of callbacks begins with its own size, so that later versions can append fields. The library
 * copies the struct and passes `user` to every callback; `user` must remain valid until tacit_close.
 */
#ifndef TACIT_DEVICE_H
#define TACIT_DEVICE_H

/* NOLINTBEGIN: this is C */
#include "tacit/tacit.h"
#ifdef __cplusplus
extern "C" {
#endif

/* `size` contiguous float32 elements in host memory. */
typedef struct tacit_buffer {
  float* data;
  size_t size;
} tacit_buffer;

/* The elements from `first` on of the concatenation of the tensors that are bound to `role` and `index`. */
typedef struct tacit_range {
  int role, index;
  size_t first;
} tacit_range;

/* Consecutive, equally long chunks of a message of the `sparse` codec; see docs/reference/wire-format.md. */
typedef struct tacit_sparse_chunks {
  size_t count, size;      /* chunks, and elements in each */
  size_t entries;          /* values in each chunk; equal to `size` if the payload is dense */
  size_t fallback_entries; /* values in a dense chunk whose fallback flag is set */
  size_t levels;           /* magnitudes in each chunk */
  int bits;                /* per value */
  size_t chunk_bytes;
  void* data; /* count * chunk_bytes bytes of host memory */
} tacit_sparse_chunks;

/* `weight` times the decoded chunks, which start at element `first` of the model. */
typedef struct tacit_sparse_term {
  size_t first;
  float weight;
  tacit_sparse_chunks chunks;
} tacit_sparse_term;

/* The operations of tacit_storage.run_pass. All but the first leave the trained model as it is. Each also
 * adds the terms of `mean` to the shared model, in order and without fused multiply-add. */
typedef enum tacit_pass_kind {
  /* Contributes the change that training has made since the caller last wrote the model:
   *   residual = factor * change + decay * residual
   *   encode the residual into `own`, and keep only the compression error
   *   model = new shared model + share * residual + own
   * A site that has no work to send, or is busy, only adds `mean`. */
  TACIT_PASS_SEND = 0,
  TACIT_PASS_APPLY = 1,     /* Only adds `mean`. */
  TACIT_PASS_ROLL_BACK = 2, /* Adds `own` to the residual. */
  TACIT_PASS_COMMIT = 3,    /* Moves the residual to the shared model. */
  TACIT_PASS_REPLACE = 4,   /* Makes the parameters from `write`, if any, the shared model. */
  TACIT_PASS_MEASURE = 5    /* Sets `squared_norm` to that of the shared model. */
} tacit_pass_kind;

typedef struct tacit_pass {
  int kind; /* a tacit_pass_kind */
  const tacit_sparse_term *own, *mean;
  size_t own_count, mean_count;
  long long total_samples; /* in the shared model after the pass */
  float factor, decay, share;
  int has_unsent_work; /* the residual holds the work of an aborted round */
  const size_t* sample_indices;
  size_t sample_count;
  /* The results, which are zero on entry. */
  float* samples;      /* the elements of the change at `sample_indices` */
  double squared_norm; /* of the change */
  double codec_s;      /* the part of the pass's duration that grows with the size of the messages */
  tacit_work work;     /* in the change */
} tacit_pass;

/* Access to the caller's tensors. They must still be bound to declare their names and shapes, but their
 * `data` may be any non-null pointer. */
typedef struct tacit_storage {
  size_t struct_size; /* sizeof(tacit_storage) */
  void* user;
  /* Copy a range of the bound tensors to or from a buffer of the same size. Required. */
  int (*read)(void* user, const tacit_range* from, const tacit_buffer* to);
  int (*write)(void* user, const tacit_range* to, const tacit_buffer* from);
  /* Blocks until the work that is queued on the tensors' device has finished, so that it can be timed.
   * Optional. */
  int (*synchronize)(void* user);
  /* Optional, for a site whose method has TACIT_METHOD_LOOKAHEAD. The caller then keeps the shared model and
   * the residual wherever it likes, and the session holds nothing of the model's size. For the parameters,
   * `read` returns the shared model, and `write` delivers all of its replacement, in order. After
   * TACIT_STEP_RESTORED, the caller must clear the residual. It may call tacit_exchange_status and
   * tacit_total_samples. */
  int (*run_pass)(void* user, tacit_pass* pass);
} tacit_storage;

/* Reliable, ordered communication between each pair of ranks. The library calls `send` and `receive` on two
 * threads of its own per peer, from tacit_start until tacit_end or tacit_close. Each receive has the size of
 * the matching send. A failure ends the run with TACIT_ERROR_PEER_LOST. */
typedef struct tacit_network {
  size_t struct_size; /* sizeof(tacit_network) */
  void* user;
  int rank, size;
  /* Block until the bytes have been sent or received, for however long that takes. */
  int (*send)(void* user, int peer, const void* data, size_t size);
  int (*receive)(void* user, int peer, void* data, size_t size);
  /* Makes all pending and future calls of these two fail. */
  int (*abort)(void* user);
} tacit_network;

/* Makes the session access the bound tensors through `storage`. Must be called before tacit_start. Returns a
 * tacit_status. */
int tacit_set_storage(tacit_session* session, const tacit_storage* storage);

/* Makes the session communicate through `network`. It cannot be combined with the settings `backend` and
 * `min_ranks`. Must be called before tacit_start. Returns a tacit_status. */
int tacit_set_network(tacit_session* session, const tacit_network* network);

/* Run the `sparse` codec in host memory. The first encodes `values` into `chunks`, whose bytes must be zero,
 * and replaces them with the compression error. The second adds `weight` times the decoded chunks to `sum`.
 * Both return a tacit_status. */
int tacit_encode_sparse(const tacit_sparse_chunks* chunks, float* values);
int tacit_decode_sparse(const tacit_sparse_chunks* chunks, float weight, float* sum);

#ifdef __cplusplus
}
#endif

/* NOLINTEND */
#endif
