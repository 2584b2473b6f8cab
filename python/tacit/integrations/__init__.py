"""Makes a job of a training framework one site of a larger job. Each module imports its framework.

All but `ddp` pass further keyword arguments, such as `join` and `method`, to `tacit.torch.Site`.
"""
