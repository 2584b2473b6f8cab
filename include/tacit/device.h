/* For programs whose numbers or processes only they can reach: tensors on a GPU, say, in ranks that talk over
 * NCCL. They lend the library functions of theirs, and every recipe works there as it does elsewhere, to the
 * bit.
 *
 * The functions return 0, or anything else where they have failed, which ends the run. A thread of the
 * library's calls them one after the other, while the program waits in a function of that session. A struct
 * begins with its own size, so that programs of today go on with libraries that know more fields.
 */
#ifndef TACIT_DEVICE_H
#define TACIT_DEVICE_H

/* NOLINTBEGIN: this is C */
#include "tacit/tacit.h"
#ifdef __cplusplus
extern "C" {
#endif

/* Numbers of float32 that lie behind each other where the host may be unable to look: the k-th is named at +
 * k. */
typedef struct tacit_lane {
  float* at;
  size_t size;
} tacit_lane;

typedef struct tacit_term {
  float weight;
  tacit_lane lane;
} tacit_term;

/* Brings what a role has (tacit_role; its tensors behind each other) into a buffer and back, instead of the
 * library. Tensors are bound as ever, for their names and shapes; `data` may be anything but null.
 * Where a model is cut into shards, each shard is a session with its like on other hosts. `add` makes numbers
 * the sums over all shards of this replica, so that their sessions decide alike; null: the model is whole. */
typedef struct tacit_home {
  size_t bytes; /* sizeof(tacit_home) */
  void* user;   /* handed to every function */
  int (*fetch)(void* user, int role, int number, const tacit_lane* to);
  int (*put)(void* user, int role, int number, const tacit_lane* from);
  int (*add)(void* user, double* numbers, size_t count);
  /* Asked once, in tacit_start: where so many parameters lie behind each other in the device's memory for
   * all of the run, so that rounds need no copies of them. Null, as the function may be: nowhere. */
  float* (*place)(void* user, size_t numbers);
} tacit_home;

/* Memory and arithmetic. What is null is done by the host on copies. */
typedef struct tacit_device {
  size_t bytes; /* sizeof(tacit_device) */
  void* user;
  float* (*make)(void* user, size_t numbers); /* zeroes; null where there is no room */
  void (*drop)(void* user, float* made);
  int (*read)(void* user, const tacit_lane* from, float* to); /* `to` and `from` of these two: the host's */
  int (*write)(void* user, const float* from, const tacit_lane* to);
  /* out = sum of weight * buffer, added in this order; of no terms: zero. `out` may be one of them. */
  int (*combine)(void* user, const tacit_lane* out, const tacit_term* terms, size_t count);
  /* out = sum of the buffers, added in this order, divided by their count; `out` may be one of them. */
  int (*mean)(void* user, const tacit_lane* out, const tacit_lane* lanes, size_t count);
  /* Every number becomes the nearest that the type can say, ties to even, clipped to +-65504 for float16. */
  int (*round)(void* user, const tacit_lane* x, int type);
  int (*finite)(void* user, const tacit_lane* x, int* answer);
  int (*squared_distance)(void* user, const tacit_lane* a, const tacit_lane* b, double* answer);
} tacit_device;

/* Numbers on the device, or bytes on the host, to or from another rank. */
typedef struct tacit_letter {
  int peer;
  int type;        /* of a buffer: its numbers have been rounded to this type, and may travel so */
  tacit_lane lane; /* of size 0: bytes */
  void* data;
  size_t size;
} tacit_letter;

/* Moves messages between ranks. All ranks post in the same order, and each finds as many messages for it, of
 * the same kind and size and in the same order, as it expects from a peer. */
typedef struct tacit_network {
  size_t bytes; /* sizeof(tacit_network) */
  void* user;
  int rank, size;
  /* Begins to send and to receive under a number, and does not wait. */
  int (*post)(void* user, int number, const tacit_letter* sent, size_t sent_count,
              const tacit_letter* received, size_t received_count);
  /* Returns when all that was posted under it has come and gone. What a run had posted that failed
   * before it waited stays in place until tacit_close. */
  int (*wait)(void* user, int number);
  /* Optional, all three or none. They let the library report collective calls that only some ranks make, and
   * may be called from another thread while `wait` blocks.
   * `store` sets a key in a key-value store that the ranks of this session share. It should not block.
   * `lookup` copies a key's value into `value`, truncated to `size` bytes including the terminating zero. It
   * leaves `value` unchanged if the key is not set.
   * `abort` makes pending and future calls of `wait` fail, on this rank and on ranks that wait for it. */
  int (*store)(void* user, const char* key, const char* value);
  int (*lookup)(void* user, const char* key, char* value, size_t size);
  int (*abort)(void* user);
} tacit_network;

/* Before the start. The structs are copied; what `user` points to must live until tacit_close. */
int tacit_lend_home(tacit_session* session, const tacit_home* home);
/* Takes the place of `world`. `device` may be null: buffers then lie in the host's memory. */
int tacit_lend_network(tacit_session* session, const tacit_network* network, const tacit_device* device);
/* `interrupted` is asked every tenth of a second while the program waits in a function of this session, on
 * its thread. Anything but 0 gives the run up, which the other processes hear. */
int tacit_heed(tacit_session* session, int (*interrupted)(void* user), void* user);

#ifdef __cplusplus
}
#endif

/* NOLINTEND */
#endif
