find_package(GTest REQUIRED)

# Tests, in the folders of what they test, and what they share; a program that they start has a target of its own.
file(GLOB test_sources CONFIGURE_DEPENDS *.cpp */*.cpp)
list(FILTER test_sources EXCLUDE REGEX "/tests/(fuzz|install|mpi|torch)/")
list(REMOVE_ITEM test_sources ${CMAKE_CURRENT_SOURCE_DIR}/law_node.cpp ${CMAKE_CURRENT_SOURCE_DIR}/guest_node.cpp)
if(TACIT_SANITIZE STREQUAL "thread")  # only what has threads
  set(shared ${test_sources})
  list(FILTER shared EXCLUDE REGEX "_test.cpp$")
  list(FILTER test_sources INCLUDE REGEX
    "/(world|processes|process_engine|tcp_.*|control|port|dial|streams|rendezvous|star|tls|faults|checkpoint|members)_test.cpp$")
  list(APPEND test_sources ${shared})
endif()
add_executable(tacit_tests ${test_sources})
compile_in_batches(tacit_tests "/tests/[^/]*$")
target_include_directories(tacit_tests PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
target_link_libraries(tacit_tests PRIVATE tacit tacit_c GTest::gtest_main GTest::gmock Eigen3::Eigen nlohmann_json::nlohmann_json)
set_source_files_properties(places.cpp PROPERTIES COMPILE_DEFINITIONS
  "TACIT_SOURCE_DIR=\"${PROJECT_SOURCE_DIR}\";TACIT_PROGRAM=\"$<TARGET_FILE:tacit_cli>\";TACIT_LAW_NODE=\"$<TARGET_FILE:law_node>\";TACIT_GUEST_NODE=\"$<TARGET_FILE:guest_node>\"")
target_precompile_headers(tacit_tests PRIVATE <algorithm> <filesystem> <functional> <map> <memory> <string> <vector>
  <fmt/format.h> <gmock/gmock.h> <gtest/gtest.h>)
# Optimizing the tests themselves takes longer than it saves.
set(effort -O1)
if(TACIT_SANITIZE)
  set(effort -O0)
endif()
target_compile_options(tacit_tests PRIVATE ${effort})
add_executable(law_node law_node.cpp harness.cpp)
target_link_libraries(law_node PRIVATE tacit)
add_executable(guest_node guest_node.cpp harness.cpp)
target_link_libraries(guest_node PRIVATE tacit)
target_compile_definitions(tacit_tests PRIVATE ASIO_STANDALONE ASIO_NO_DEPRECATED ASIO_SEPARATE_COMPILATION
  ASIO_DISABLE_STD_ALIGNED_ALLOC)
add_dependencies(tacit_tests tacit_cli law_node guest_node)

# A test without a label belongs to the default tier. A label names the stage of `scripts/test --full` that runs the test.
set(convergence_tests Bands* Reproduce* Figure1.* GossipAga.* Adpsgd.*)
set(chaos_tests Survival.OfTwentyKills* MembersOfAJob.JoinAgainByThemselves*)
set(namespaces_tests Hosts.*)
set(libtorch_tests Golden/Networks.* NetworkTasks.* NetworkSizes.* StepTimes.* StudiesOfNetworks.* Unequal.*Network*
  Shelf/Tasks.*/fnn3 Shelf/Tasks.*/cnn Shelf/Tasks.*/resnet20 Shelf/Tasks.*/vgg16 Shelf/Tasks.*/lstm Shelf/Tasks.*/transformer)
include(GoogleTest)
if(TACIT_SANITIZE STREQUAL "address,undefined")
  # Numbers are the other builds' business: these train for long, decompose hundreds of matrices, or try out schedules.
  set(numbers *EveryMethod* Bands* GossipAga.* Adpsgd.* EveryTopology.* Analysis.* ProcessEngine.EndsMeans* Plan.SaysWhatPays*
    Plan.TriesRecipes* Plan.Looks* Pilot.Find* Trajectories.* Reproduce* Figure1.* Corrections.Reach* CompressedGradients.Converge*
    Footprint.Predicts* TopK.IsExact* Report.OfAHundred* Steps.DoNotAllocate* Sizes/ManyProcesses*/2 Sizes/ManyProcesses*/8)
  list(JOIN numbers ":" numbers)
  # Most tests take less time than a process that is checked takes to start, so they share some.
  set(processes 48)
  foreach(index RANGE 1 ${processes})
    math(EXPR shard "${index} - 1")
    add_test(NAME Tests.${index}of${processes} COMMAND tacit_tests --gtest_filter=-${numbers})
    set_tests_properties(Tests.${index}of${processes} PROPERTIES
      ENVIRONMENT "GTEST_TOTAL_SHARDS=${processes};GTEST_SHARD_INDEX=${shard}")
  endforeach()
else()
  foreach(label convergence chaos namespaces libtorch)
    list(JOIN ${label}_tests ":" filter)
    gtest_discover_tests(tacit_tests DISCOVERY_TIMEOUT 60 TEST_FILTER ${filter} PROPERTIES LABELS ${label})
    string(APPEND labeled ":${filter}")
  endforeach()
  gtest_discover_tests(tacit_tests DISCOVERY_TIMEOUT 60 TEST_FILTER -${labeled})
endif()

if(TORCH_FOUND)
  file(GLOB torch_tests CONFIGURE_DEPENDS torch/*_test.cpp)
  add_executable(torch_tests ${torch_tests} ${PROJECT_SOURCE_DIR}/src/network/torch/weights.cpp
    ${PROJECT_SOURCE_DIR}/src/network/torch/layers.cpp)
  target_include_directories(torch_tests PRIVATE ${PROJECT_SOURCE_DIR}/src)
  target_include_directories(torch_tests SYSTEM PRIVATE ${TORCH_INCLUDE})
  target_link_libraries(torch_tests PRIVATE GTest::gtest_main GTest::gmock fmt::fmt ${TORCH_LIBRARY} ${C10_LIBRARY} tacit_flags)
  gtest_discover_tests(torch_tests DISCOVERY_TIMEOUT 60 PROPERTIES LABELS libtorch)
  add_dependencies(tacit_tests tacit_torch)
endif()

# What is checked about the sources and pages themselves: once, in a build without sanitizers.
find_package(Python3 COMPONENTS Interpreter)
if(Python3_FOUND AND NOT TACIT_SANITIZE)
  set(scripts ${PROJECT_SOURCE_DIR}/scripts)
  add_test(NAME Sources.KeepToTheirFloors COMMAND ${Python3_EXECUTABLE} ${scripts}/check-floors)
  add_test(NAME Sources.KeepToTheirSizes COMMAND ${Python3_EXECUTABLE} ${scripts}/check-sizes)
  add_test(NAME Sources.HaveTheLinesThatPlantedBugsChange COMMAND ${Python3_EXECUTABLE} ${scripts}/plant-bugs --check)
  add_test(NAME Sources.AreJudgedAsTheManualSays COMMAND ${Python3_EXECUTABLE} ${CMAKE_CURRENT_SOURCE_DIR}/checks_test.py)
  file(GLOB pages CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/*.md ${PROJECT_SOURCE_DIR}/docs/*.md)
  foreach(page IN LISTS pages)
    cmake_path(GET page STEM name)
    add_test(NAME Commands.${name} COMMAND ${Python3_EXECUTABLE} ${scripts}/check-docs $<TARGET_FILE:tacit_cli> ${page})
    set_tests_properties(Commands.${name} PROPERTIES LABELS docs COST 20 TIMEOUT 900)
  endforeach()
endif()

# What others read: a browser, whose pictures stay under build, TensorBoard and Prometheus. Debian's packages are for
# Debian's Python.
find_program(PAGES_PYTHON python3 PATHS /usr/bin NO_DEFAULT_PATH)
if(PAGES_PYTHON AND NOT TACIT_SANITIZE)
  add_test(NAME Pages.WorkInABrowser COMMAND ${PAGES_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/browser/pages_test.py)
  set_tests_properties(Pages.WorkInABrowser PROPERTIES LABELS browser TIMEOUT 200 ENVIRONMENT
    "TACIT_PROGRAM=$<TARGET_FILE:tacit_cli>;TACIT_PICTURES=${PROJECT_BINARY_DIR}/pictures")
  add_test(NAME Formats.AreReadByOthers COMMAND ${PAGES_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/events_test.py)
  set_tests_properties(Formats.AreReadByOthers PROPERTIES LABELS browser ENVIRONMENT "TACIT_PROGRAM=$<TARGET_FILE:tacit_cli>"
    ENVIRONMENT_MODIFICATION "PATH=path_list_append:${PROJECT_SOURCE_DIR}/build/tools")
endif()

if(NOT TACIT_SANITIZE)
  enable_language(C)
  add_executable(plain ${PROJECT_SOURCE_DIR}/examples/plain.c)
  target_compile_options(plain PRIVATE -std=c11 -Wall -Wextra -pedantic)
  target_link_libraries(plain PRIVATE tacit_c m)
  add_test(NAME Examples.FitALineOnFourNodes COMMAND $<TARGET_FILE:tacit_cli> launch -n 4 -- $<TARGET_FILE:plain>)
  add_test(NAME Signals.ReachProgramsUnderTestInABackgroundJob COMMAND sh -c "trap '' INT HUP; exec \"$@\"" sh
    $<TARGET_FILE:tacit_tests> --gtest_filter=LaunchEnd.PassesEachSignalOnOnce)
endif()

if(Python3_FOUND AND NOT TACIT_SANITIZE)
  add_test(NAME Storms.OfKills COMMAND ${Python3_EXECUTABLE} ${scripts}/storms kills centre strangers --quick)
  add_test(NAME Storms.BetweenHosts COMMAND ${Python3_EXECUTABLE} ${scripts}/storms slow stops cuts resets --quick)
  set_tests_properties(Storms.OfKills Storms.BetweenHosts PROPERTIES TIMEOUT 600 COST 100 SKIP_RETURN_CODE 77
    ENVIRONMENT "TACIT_PROGRAM=$<TARGET_FILE:tacit_cli>")
  set_tests_properties(Storms.OfKills PROPERTIES LABELS chaos)
  set_tests_properties(Storms.BetweenHosts PROPERTIES LABELS namespaces)
endif()

# Between hosts with addresses of their own; where those cannot be made, the tests are skipped.
function(add_hosts_test name file)
  set(hosts ${PROJECT_SOURCE_DIR}/scripts/hosts -n 4 --rate 200mbit --)
  add_test(NAME ${name} COMMAND ${hosts} ${Python3_EXECUTABLE} -B ${CMAKE_CURRENT_SOURCE_DIR}/hosts/${file} ${ARGN})
  set_tests_properties(${name} PROPERTIES LABELS namespaces SKIP_RETURN_CODE 77 TIMEOUT 200 ENVIRONMENT
    "TACIT_PROGRAM=$<TARGET_FILE:tacit_cli>;TACIT_LAW_NODE=$<TARGET_FILE:law_node>")
endfunction()
if(Python3_FOUND AND NOT TACIT_SANITIZE)
  add_hosts_test(BetweenHosts.TcpGivesTheBitsOfThreads laws_test.py)
  add_hosts_test(BetweenHosts.MpiGivesTheBitsOfThreads mpi_test.py Laws)
  add_hosts_test(BetweenHosts.MpiNamesLostRanks mpi_test.py LostHosts)
  add_hosts_test(BetweenHosts.TcpNamesLostRanks faults_test.py)
  add_hosts_test(BetweenHosts.LaunchLeavesNobody launch_test.py)
  add_hosts_test(BetweenHosts.RunsGoOnWithDisksOfTheirOwn disks_test.py)
  add_hosts_test(Pages.ShowHowToRunOnManyMachines running_test.py Commands)
  add_hosts_test(Pages.ShowHowToRunUnderMpirun running_test.py Mpirun)
  add_hosts_test(Pages.ShowHowToRunUnderTorchrun running_test.py Torchrun)
  set_tests_properties(Pages.ShowHowToRunUnderTorchrun PROPERTIES
    ENVIRONMENT_MODIFICATION "PATH=path_list_prepend:${PROJECT_SOURCE_DIR}/build/venv/bin")
endif()
if(MPI_CXX_FOUND AND Python3_FOUND AND NOT TACIT_SANITIZE)
  add_subdirectory(mpi)
endif()
