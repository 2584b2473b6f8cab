#!/bin/bash
# Runs one job on all machines of a Slurm allocation, with a rank for each GPU. The arguments are those of `tacit launch`:
#   sbatch --nodes=4 --gpus-per-node=8 launch.sbatch --max-restarts 3 train.py --lr 3e-4
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
set -euo pipefail

TACIT_SECRET=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
FIRST_MACHINE=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
export TACIT_SECRET FIRST_MACHINE

# shellcheck disable=SC2016 # each machine expands its own variables
srun bash -c 'exec tacit launch --nnodes "$SLURM_NNODES" --node-rank "$SLURM_NODEID" --master-addr "$FIRST_MACHINE" \
  --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" "$@"' tacit "$@"
