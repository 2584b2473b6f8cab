"""The script's model and optimizers, as one process or the ranks of DDP or FSDP2 hold them."""
