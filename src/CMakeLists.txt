# Settings shared by the runtime and the tools.
function(configure_tacit_target target)
  # Kernels are compiled once per instruction set, and sockets.cpp uses Linux headers that conflict with others.
  compile_in_batches(${target} "/kernels/|/sockets.cpp$")
  # toml++ is used header-only, because its packaged library is configured differently.
  target_include_directories(${target} SYSTEM PRIVATE ${TOMLPLUSPLUS_INCLUDE} ${ASIO_INCLUDE})
  target_link_libraries(${target} PUBLIC fmt::fmt Threads::Threads tacit_flags
    PRIVATE ${HWY_LIBRARY} nlohmann_json::nlohmann_json Eigen3::Eigen OpenSSL::SSL OpenSSL::Crypto)
  target_compile_definitions(${target} PRIVATE TACIT_VERSION="${PROJECT_VERSION}" ${ASIO_DEFINITIONS})
  if(TACIT_FUZZ)
    target_compile_options(${target} PRIVATE -fsanitize=fuzzer-no-link)
  endif()
endfunction()

function(optimize_kernels)
  file(GLOB kernels kernels/*.cpp)
  set_source_files_properties(${kernels} PROPERTIES COMPILE_OPTIONS $<$<CONFIG:Release>:-O3> SKIP_PRECOMPILE_HEADERS ON)
endfunction()

# Generates embedded_${folder}.cpp, in which `function` returns the folder's TOML files.
function(embed_toml target folder header namespace type function)
  file(GLOB files CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/${folder}/*.toml)
  set(output ${CMAKE_CURRENT_BINARY_DIR}/embedded_${folder}.cpp)
  set(script ${PROJECT_SOURCE_DIR}/cmake/embed_toml.cmake)
  add_custom_command(
    OUTPUT ${output}
    COMMAND ${CMAKE_COMMAND} -DOUTPUT=${output} "-DFILES=${files}" -DHEADER=${header} -DNAMESPACE=${namespace}
            -DTYPE=${type} -DFUNCTION=${function} -P ${script}
    DEPENDS ${files} ${script}
    VERBATIM)
  target_sources(${target} PRIVATE ${output})
endfunction()

# Each of the two directories is an include root. The runtime has neither the tools' root nor their libraries, so it
# cannot depend on them.
add_subdirectory(runtime)
if(TACIT_TOOLS)
  add_subdirectory(tools)
endif()
