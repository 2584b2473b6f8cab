# The tests of a cross-compiled build, which run in an emulator.
file(GLOB sources CONFIGURE_DEPENDS ../kernels/*.cpp ../compression/*.cpp)
add_executable(kernel_tests ${sources} ../allocations.cpp ../paths.cpp)
compile_in_batches(kernel_tests "^\\.\\.")
target_include_directories(kernel_tests PRIVATE ..)
target_compile_options(kernel_tests PRIVATE -O1)
target_link_libraries(kernel_tests PRIVATE tacit_tools GTest::gtest_main GTest::gmock Eigen3::Eigen nlohmann_json::nlohmann_json)
set_source_files_properties(../paths.cpp PROPERTIES COMPILE_DEFINITIONS "${paths}")
gtest_discover_tests(kernel_tests DISCOVERY_TIMEOUT 60)

add_test(NAME MixedJobs COMMAND ${TACIT_TEST_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/mixed_jobs_test.py)
