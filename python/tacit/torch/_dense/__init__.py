"""Runs dense rounds on the training device, through torch.distributed."""
