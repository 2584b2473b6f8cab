"""The callbacks through which the library uses PyTorch tensors, devices and process groups."""
