file(GLOB sources CONFIGURE_DEPENDS
  base/*.cpp kernels/*.cpp algorithms/*/*.cpp backends/*.cpp backends/tcp/*.cpp method/*.cpp session/*.cpp)
list(FILTER sources EXCLUDE REGEX "/no_mpi.cpp$")
add_library(tacit_runtime STATIC ${sources})
configure_tacit_target(tacit_runtime)
embed_toml(tacit_runtime recipes method/recipe.h tacit BuiltinRecipe library)
target_include_directories(tacit_runtime PUBLIC ${CMAKE_CURRENT_SOURCE_DIR} ${PROJECT_SOURCE_DIR}/include)
optimize_kernels()
if(TACIT_BATCHES)
  set_property(SOURCE backends/tcp/sockets.cpp PROPERTY SKIP_PRECOMPILE_HEADERS ON)
  target_precompile_headers(tacit_runtime PRIVATE <algorithm> <chrono> <cmath> <condition_variable> <deque> <filesystem>
    <fstream> <functional> <map> <memory> <mutex> <numeric> <optional> <set> <span> <string> <thread> <vector> <fmt/format.h>)
endif()

# MPI's flags apply only to its backend, so builds with and without MPI share all other cached objects.
if(MPI_CXX_FOUND)
  file(GLOB mpi_sources CONFIGURE_DEPENDS backends/mpi/*.cpp)
  add_library(tacit_mpi OBJECT ${mpi_sources})
  target_link_libraries(tacit_mpi PRIVATE MPI::MPI_CXX)
  target_compile_definitions(tacit_mpi PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
  target_link_libraries(tacit_runtime INTERFACE $<LINK_ONLY:MPI::MPI_CXX>)
else()
  add_library(tacit_mpi OBJECT backends/no_mpi.cpp)
endif()
configure_tacit_target(tacit_mpi)
target_include_directories(tacit_mpi PRIVATE ${CMAKE_CURRENT_SOURCE_DIR} ${PROJECT_SOURCE_DIR}/include)
target_sources(tacit_runtime PRIVATE $<TARGET_OBJECTS:tacit_mpi>)

# The C API: the only installed library. --no-undefined makes a reference to a tool a link error.
file(GLOB capi_sources CONFIGURE_DEPENDS capi/*.cpp)
add_library(tacit_c SHARED ${capi_sources})
compile_in_batches(tacit_c "^$")
target_link_libraries(tacit_c PRIVATE tacit_runtime nlohmann_json::nlohmann_json)
target_compile_definitions(tacit_c PRIVATE TACIT_VERSION="${PROJECT_VERSION}")
target_include_directories(tacit_c INTERFACE $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include> $<INSTALL_INTERFACE:include>)
target_link_options(tacit_c PRIVATE LINKER:--version-script=${CMAKE_CURRENT_SOURCE_DIR}/capi/symbols.map)
if(NOT TACIT_SANITIZE)  # the executable provides the sanitizer's runtime
  target_link_options(tacit_c PRIVATE LINKER:--no-undefined)
endif()
set_target_properties(tacit_c PROPERTIES SOVERSION 10 LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/capi/symbols.map
  LIBRARY_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/src)

include(CMakePackageConfigHelpers)
write_basic_package_version_file(${PROJECT_BINARY_DIR}/tacitConfigVersion.cmake COMPATIBILITY SameMinorVersion)
install(TARGETS tacit_c EXPORT tacit)
install(DIRECTORY ${PROJECT_SOURCE_DIR}/include/ DESTINATION include)
install(EXPORT tacit NAMESPACE tacit:: FILE tacitConfig.cmake DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/tacit)
install(FILES ${PROJECT_BINARY_DIR}/tacitConfigVersion.cmake DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/tacit)
