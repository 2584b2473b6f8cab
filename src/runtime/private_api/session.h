/* The settings and functions of a session that only the PyTorch front end needs.
 *
 * This header is private: it is not installed, and changes together with the Python package. Besides the
 * settings that tacit/tacit.h lists, tacit_set accepts these:
 *
 *   equal_weights        1 if all ranks must compute their gradients at the same weights, as for a loss over
 *                        features that they exchange. `auto` then waits for a round after every step.
 *   optimizers_differ    1 if the ranks' optimizers have different states, as after an earlier session.
 *                        `auto` then never averages gradients, which would not keep the weights equal.
 *   segments             With tacit_compute.run_pass: the ascending elements of the model, other than 0, at
 *                        which a new block of the `sparse` codec begins; one per line.
 *   dense_in_storage     1 lets tacit_compute.run_operation transfer all models and gradients. The session
 *                        then keeps no copy of them, so it cannot reject an update or survive a lost rank.
 */
#ifndef TACIT_PRIVATE_SESSION_H
#define TACIT_PRIVATE_SESSION_H

/* NOLINTBEGIN: this is C */
#include "tacit/tacit.h"
#ifdef __cplusplus
extern "C" {
#endif

/* Leaves a fraction of this rank's link to other traffic, until the next call. `auto` then plans smaller
 * rounds on all ranks, for the sum of their fractions. Optional. Returns a tacit_status. */
int tacit_reserve_link(tacit_session* session, double fraction);

/* Replaces timeout_s for the following rounds, until the membership changes. Optional. Returns a
 * tacit_status. */
int tacit_set_timeout(tacit_session* session, double seconds);

/* Replaces the learning rate of the step that has begun, for a caller that chooses it only after the
 * gradients have been averaged. Optional. Returns a tacit_status. */
int tacit_set_lr(tacit_session* session, double lr);

/* Stores how many times longer this rank's gradient is than the mean of all ranks' gradients, as `auto`
 * estimates it from the updates. That is 1 if the method makes no estimate. Returns a tacit_status. */
int tacit_length_ratio(tacit_session* session, double* ratio);

/* Reports that the caller has made the ranks' shared models equal, so that the session disregards the
 * checksums that it has computed before. All ranks must call it after the same step. */
int tacit_forget_checksums(tacit_session* session);

#ifdef __cplusplus
}
#endif
/* NOLINTEND */

#endif
