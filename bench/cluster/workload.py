"""The settings of the cluster benchmark. Its model and learning rate are the validation suite's."""

HOSTS = 8
PARAMETERS = 70_618
BATCH = 64  # of all hosts together
STEPS = 600
LR = 0.2  # the best for synchronous training
STEP_S = 0.15  # padded, so that eight hosts can share two cores
BACKWARD_FRACTION = 2 / 3  # of a step
ALL_REDUCE_STEPS = 1.7  # follows from the times in the Gossip-PGA paper
CHECKPOINT_INTERVAL = 25  # steps
