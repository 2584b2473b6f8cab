# Cross-compiles against Debian's arm64 packages; see scripts/install-deps --aarch64.
set(CMAKE_SYSTEM_NAME Linux)
set(CMAKE_SYSTEM_PROCESSOR aarch64)
set(CMAKE_CXX_COMPILER aarch64-linux-gnu-g++)
set(CMAKE_CROSSCOMPILING_EMULATOR qemu-aarch64 -cpu neoverse-n1)
set(CMAKE_DISABLE_FIND_PACKAGE_PkgConfig ON)  # it would find the host's libraries
