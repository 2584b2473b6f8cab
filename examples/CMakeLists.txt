# Builds the examples as a standalone project against an installed tacit.
cmake_minimum_required(VERSION 3.25)
project(tacit_examples LANGUAGES C CXX)

find_package(tacit REQUIRED)
foreach(source plain.c points.cpp simulate.cpp)
  cmake_path(GET source STEM name)
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE tacit::tacit m)
endforeach()

foreach(name block_sign_codec wheel_topology)
  add_library(${name} MODULE ${name}.cpp)
  set_target_properties(${name} PROPERTIES PREFIX "")
  target_link_libraries(${name} PRIVATE tacit::tacit)
endforeach()

find_package(Torch QUIET)
if(Torch_FOUND)
  add_executable(libtorch libtorch.cpp)
  target_link_libraries(libtorch PRIVATE tacit::tacit ${TORCH_LIBRARIES})
endif()
