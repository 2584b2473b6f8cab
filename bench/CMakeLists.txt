include_directories(${PROJECT_SOURCE_DIR})

file(GLOB bench_sources CONFIGURE_DEPENDS *.cpp net/*.cpp train/*.cpp)
list(FILTER bench_sources EXCLUDE REGEX "_rank.cpp$")
add_executable(tacit_bench ${bench_sources})
compile_in_batches(tacit_bench "/probe.cpp$")
set_source_files_properties(probe.cpp PROPERTIES COMPILE_OPTIONS -O3)  # scalar loops would not saturate memory
target_link_libraries(tacit_bench PRIVATE tacit_tools CLI11::CLI11 nlohmann_json::nlohmann_json ${HWY_LIBRARY})
target_compile_definitions(tacit_bench PRIVATE
  TACIT_SOURCE_DIR="${PROJECT_SOURCE_DIR}" TACIT_BENCH_FOLDER="${CMAKE_CURRENT_BINARY_DIR}")
add_dependencies(tacit_bench tacit_cli)

# Rank executables for the multi-process benchmarks; see net/commands.h.
add_executable(tacit_rank net/tacit_rank.cpp)
target_link_libraries(tacit_rank PRIVATE tacit_tools)
add_dependencies(tacit_bench tacit_rank)
if(TORCH_FOUND)
  add_executable(plain_rank train/plain_rank.cpp)
  target_include_directories(plain_rank SYSTEM PRIVATE ${TORCH_INCLUDE} ${TORCH_INCLUDE}/torch/csrc/api/include)
  target_link_libraries(plain_rank PRIVATE fmt::fmt ${TORCH_LIBRARY} ${C10_LIBRARY} tacit_flags)
  add_dependencies(tacit_bench plain_rank)
endif()
if(MPI_CXX_FOUND)
  add_executable(mpi_rank net/mpi_rank.cpp)
  target_compile_definitions(mpi_rank PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
  target_compile_options(mpi_rank PRIVATE -march=native)
  target_link_libraries(mpi_rank PRIVATE tacit_flags MPI::MPI_CXX)
  add_dependencies(tacit_bench mpi_rank)
endif()

# Smoke test on small vectors. It fails if tacit's output differs from a baseline's.
execute_process(COMMAND /usr/bin/python3 -c "import numpy" RESULT_VARIABLE without_numpy OUTPUT_QUIET ERROR_QUIET)
if(TACIT_TESTS AND NOT TACIT_SANITIZE AND without_numpy EQUAL 0)
  add_test(NAME Bench.CodecsMatchBaselines
    COMMAND tacit_bench codecs --quick --json ${CMAKE_CURRENT_BINARY_DIR}/smoke.json)
  set_tests_properties(Bench.CodecsMatchBaselines PROPERTIES LABELS benchmarks)
endif()
