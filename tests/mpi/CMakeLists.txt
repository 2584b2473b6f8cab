# Use the mpirun of the MPI implementation that tacit was built with; a machine may have several.
string(REGEX REPLACE "mpi(cxx|c\\+\\+|CC|icpc|icpx)([^/]*)$" "mpirun\\2" matching "${MPI_CXX_COMPILER}")
if(matching STREQUAL MPI_CXX_COMPILER OR NOT EXISTS "${matching}")
  set(matching ${MPIEXEC_EXECUTABLE})
endif()
set(TACIT_MPIRUN ${matching} CACHE FILEPATH "mpirun for the tests of the mpi backend")

add_executable(rounds_node rounds_node.cpp)
target_link_libraries(rounds_node PRIVATE tacit_tools)
add_executable(status_node status_node.cpp)
target_link_libraries(status_node PRIVATE tacit_c)
add_executable(own_mpi_node own_mpi_node.cpp)
target_link_libraries(own_mpi_node PRIVATE tacit_tools MPI::MPI_CXX)
target_compile_definitions(own_mpi_node PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)

function(mpi_test name class seconds)
  add_test(NAME Mpi.${name} COMMAND ${TACIT_TEST_PYTHON} ${CMAKE_CURRENT_SOURCE_DIR}/mpi_test.py ${class})
  set_tests_properties(Mpi.${name} PROPERTIES LABELS mpi TIMEOUT ${seconds} PROCESSORS 2 ENVIRONMENT
    "TACIT_MPIRUN=${TACIT_MPIRUN};TACIT_PROGRAM=$<TARGET_FILE:tacit_cli>;TACIT_GOLDEN_NODE=$<TARGET_FILE:golden_node>;TACIT_ROUNDS_NODE=$<TARGET_FILE:rounds_node>;TACIT_STATUS_NODE=$<TARGET_FILE:status_node>;TACIT_OWN_MPI_NODE=$<TARGET_FILE:own_mpi_node>")
endfunction()
mpi_test(MatchesThreads Determinism 600)
mpi_test(CompletesAllRounds Rounds 600)
mpi_test(ReportsFailedRank Faults 600)
