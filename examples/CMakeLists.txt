# Builds the examples as a standalone project against an installed tacit.
cmake_minimum_required(VERSION 3.25)
project(tacit_examples LANGUAGES C CXX)
set(CMAKE_CXX_STANDARD 17)

find_package(tacit REQUIRED)
add_executable(plain plain.c)
target_link_libraries(plain PRIVATE tacit::tacit_c m)
add_executable(points points.cpp)
target_link_libraries(points PRIVATE tacit::tacit_c)

find_package(Torch QUIET)
if(Torch_FOUND)
  add_executable(libtorch libtorch.cpp)
  target_link_libraries(libtorch PRIVATE tacit::tacit_c ${TORCH_LIBRARIES})
endif()
