/* Callbacks for tensors and networks that the library cannot access directly, such as GPU tensors and an NCCL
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

/* `size` contiguous float32 elements. With a tacit_device, the library computes offsets from `data` but never
 * dereferences it. */
typedef struct tacit_buffer {
  float* data;
  size_t size;
} tacit_buffer;

/* One term of a linear combination. */
typedef struct tacit_term {
  float weight;
  tacit_buffer buffer;
} tacit_term;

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
  /* Replaces `values` with their sums over all shards of this replica. Corresponding shards of all replicas
   * form one job, and these sums keep the decisions of those jobs consistent.
   * Null if the model is not sharded. */
  int (*sum_over_shards)(void* user, double* values, size_t count);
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

/* Device memory and arithmetic. The first four callbacks are required. If one of the others is null, the
 * library performs that operation on host copies. */
typedef struct tacit_device {
  size_t struct_size; /* sizeof(tacit_device) */
  void* user;
  /* Returns `size` elements set to zero, or null if the device is out of memory. */
  float* (*allocate)(void* user, size_t size);
  void (*deallocate)(void* user, float* data);
  int (*copy_to_host)(void* user, const tacit_buffer* from, float* to);
  int (*copy_from_host)(void* user, const float* from, const tacit_buffer* to);
  /* Sets `out` to the sum of weight * buffer, added in order, or to zero if there are no terms. `out` may be
   * one of the inputs. */
  int (*combine)(void* user, const tacit_buffer* out, const tacit_term* terms, size_t count);
  /* Sets `out` to the sum of the buffers, added in order and divided by `count`. `out` may be one of them. */
  int (*mean)(void* user, const tacit_buffer* out, const tacit_buffer* buffers, size_t count);
  /* Rounds each element to the nearest value of a tacit_dtype, ties to even. float16 saturates at +-65504. */
  int (*round)(void* user, const tacit_buffer* x, int dtype);
  int (*all_finite)(void* user, const tacit_buffer* x, int* result);
  int (*squared_distance)(void* user, const tacit_buffer* a, const tacit_buffer* b, double* result);
  int (*dot)(void* user, const tacit_buffer* a, const tacit_buffer* b, double* result);
  /* Encodes `values` into `chunks`, and replaces them with the compression error. */
  int (*encode_sparse)(void* user, const tacit_sparse_chunks* chunks, const tacit_buffer* values);
  /* Adds `weight` times the decoded chunks, which are well formed, to `sum`. */
  int (*decode_sparse)(void* user, const tacit_sparse_chunks* chunks, float weight, const tacit_buffer* sum);
} tacit_device;

/* A message to or from another rank. It is `buffer` if buffer.size is nonzero, and otherwise the `size` bytes
 * of host memory at `data`. */
typedef struct tacit_message {
  int peer;
  int dtype; /* the buffer's elements are rounded to this tacit_dtype and may be sent as that type */
  tacit_buffer buffer;
  void* data;
  size_t size;
} tacit_message;

/* Point-to-point communication between ranks. All ranks post in the same order, and the sends and receives of
 * each pair of ranks match in number, order, kind and size.
 *
 * `post` and `wait` may return TACIT_ERROR_TIMEOUT, TACIT_ERROR_PEER_LOST or TACIT_ERROR_INTERRUPTED, which
 * the session's function then returns. The last of these also aborts the run on the other ranks. */
typedef struct tacit_network {
  size_t struct_size; /* sizeof(tacit_network) */
  void* user;
  int rank, size;
  /* Starts the sends and receives without blocking. `id` identifies them until `wait` returns. */
  int (*post)(void* user, int id, const tacit_message* sends, size_t send_count,
              const tacit_message* receives, size_t receive_count);
  /* Blocks until all messages posted under `id` have been sent and received. After a failure, `wait`
   * may never be called for them; their memory then remains valid until tacit_close. */
  int (*wait)(void* user, int id);

  /* The next three callbacks are optional; provide all or none. They let the library report collective
   * calls that only some ranks make, and may be called from another thread while `wait` blocks. */

  /* Sets a key in a key-value store that the ranks of this session share. Should not block. */
  int (*store)(void* user, const char* key, const char* value);
  /* Copies a key's value into `value`, truncated to `size` bytes including the terminating zero. Leaves
   * `value` unchanged if the key is not set. */
  int (*lookup)(void* user, const char* key, char* value, size_t size);
  /* Makes pending and future calls of `wait` fail, on this rank and on ranks that wait for it. */
  int (*abort)(void* user);

  /* Sets `*seconds` to the time since everything posted under `id` completed, or to a negative number if it
   * has not. Provide it if transfers progress in the background: `auto` then overlaps them with training.
   * It may be called after `wait`, until `id` is posted again. */
  int (*poll)(void* user, int id, double* seconds);
  /* Starts replacing `buffer` with its sum over all ranks, which must be identical on all of them. `wait`
   * completes it. The elements are rounded to `dtype` and may be summed in that type. Optional. Without it,
   * results are bitwise identical to those of the other backends. */
  int (*all_reduce)(void* user, int id, const tacit_buffer* buffer, int dtype);
} tacit_network;

/* Makes the session access the bound tensors through `storage`. Must be called before tacit_start. Returns a
 * tacit_status. */
int tacit_set_storage(tacit_session* session, const tacit_storage* storage);

/* Makes the session communicate through `network`. It cannot be combined with the settings `backend`,
 * `min_ranks` and `timeout_s`. If `device` is null, buffers are in host memory. Must be called before
 * tacit_start. Returns a tacit_status. */
int tacit_set_network(tacit_session* session, const tacit_network* network, const tacit_device* device);

/* Like the callbacks of tacit_device with these names, for host memory. Encoding requires the bytes of
 * `chunks` to be zero. Both return a tacit_status. */
int tacit_encode_sparse(const tacit_sparse_chunks* chunks, float* values);
int tacit_decode_sparse(const tacit_sparse_chunks* chunks, float weight, float* sum);

#ifdef __cplusplus
}
#endif

/* NOLINTEND */
#endif
