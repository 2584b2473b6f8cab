"""The ctypes bindings of the C API."""
