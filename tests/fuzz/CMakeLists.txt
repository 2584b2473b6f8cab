# One target a reader of foreign text. Corpora and the dictionary lie beside it; scripts/fuzz runs them.
add_custom_target(fuzz_targets)
foreach(reader spelled recipe topology libsvm codec handshake control frame npy state)
  add_executable(fuzz_${reader} ${reader}.cpp)
  set_target_properties(fuzz_${reader} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
  target_link_libraries(fuzz_${reader} PRIVATE tacit_tools)
  target_link_options(fuzz_${reader} PRIVATE -fsanitize=fuzzer)
  add_dependencies(fuzz_targets fuzz_${reader})
endforeach()

# The counters of all code that is linked are read after every input, and the library comes in batches of a whole folder. What
# strangers reach gets the most inputs, so it is compiled by itself.
set(handshake ${PROJECT_SOURCE_DIR}/src/runtime/backends/tcp/handshake.cpp)
target_sources(fuzz_handshake PRIVATE ${handshake} ${PROJECT_SOURCE_DIR}/src/runtime/base/error.cpp)
set_source_files_properties(${handshake} PROPERTIES COMPILE_OPTIONS -fsanitize=fuzzer-no-link)

add_executable(fuzz_seeds seeds.cpp)
set_target_properties(fuzz_seeds PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
target_link_libraries(fuzz_seeds PRIVATE tacit_tools)
add_dependencies(fuzz_targets fuzz_seeds)
