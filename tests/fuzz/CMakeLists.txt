# One target a reader of foreign text. Corpora and the dictionary lie beside it; scripts/fuzz runs them.
add_custom_target(fuzz_targets)
foreach(reader spelled recipe topology libsvm codec handshake http control frame npy state)
  add_executable(fuzz_${reader} ${reader}.cpp)
  set_target_properties(fuzz_${reader} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
  target_link_libraries(fuzz_${reader} PRIVATE tacit)
  target_link_options(fuzz_${reader} PRIVATE -fsanitize=fuzzer)
  add_dependencies(fuzz_targets fuzz_${reader})
endforeach()

# The counters of all code that is linked are read after every input, and the library comes in batches of a whole folder. What
# strangers reach gets the most inputs, so it is compiled by itself.
foreach(source world/tcp/handshake report/http)
  cmake_path(GET source STEM reader)
  target_sources(fuzz_${reader} PRIVATE ${PROJECT_SOURCE_DIR}/src/${source}.cpp ${PROJECT_SOURCE_DIR}/src/base/error.cpp)
  set_source_files_properties(${PROJECT_SOURCE_DIR}/src/${source}.cpp PROPERTIES COMPILE_OPTIONS -fsanitize=fuzzer-no-link)
endforeach()

add_executable(fuzz_seeds seeds.cpp)
set_target_properties(fuzz_seeds PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
target_link_libraries(fuzz_seeds PRIVATE tacit)
add_dependencies(fuzz_targets fuzz_seeds)
