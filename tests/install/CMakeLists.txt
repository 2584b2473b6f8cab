cmake_minimum_required(VERSION 3.25)
project(uses_tacit LANGUAGES CXX)

find_package(tacit REQUIRED)
add_executable(uses_tacit main.cpp)
target_link_libraries(uses_tacit PRIVATE tacit::tacit)
