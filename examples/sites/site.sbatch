#!/bin/bash
# Runs a training script as one site on one node. After a preemption or the time limit, Slurm starts it again, and it rejoins.
# Usage: TACIT_JOIN=first.example.org sbatch --gpus-per-node=8 --time=4:00:00 site.sbatch train.py [ARGUMENT...]
#SBATCH --nodes=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

export TACIT_SITE=${TACIT_SITE:-$SLURM_CLUSTER_NAME-$SLURM_JOB_ID}  # the host name may change

srun --ntasks=1 torchrun --standalone --nproc_per_node="${SLURM_GPUS_ON_NODE:-1}" "$@" &

# A requeue sends SIGTERM, so the site leaves cleanly.
trap 'scontrol requeue "$SLURM_JOB_ID"; wait' USR1
trap wait TERM
wait $!
