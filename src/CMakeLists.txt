include(CMakePackageConfigHelpers)
include(GNUInstallDirs)

file(GLOB library_sources CONFIGURE_DEPENDS
  base/*.cpp math/*.cpp codec/*.cpp topology/*.cpp schedule/*.cpp outer/*.cpp inner/*.cpp rate/*.cpp data/*.cpp network/*.cpp
  task/*.cpp world/*.cpp world/tcp/*.cpp method/*.cpp session/*.cpp runner/*.cpp)
file(GLOB tool_sources CONFIGURE_DEPENDS forecast/*.cpp study/*.cpp report/*.cpp launch/*.cpp)
foreach(source forecast/theory.cpp forecast/timing.cpp)  # numerical loops
  list(REMOVE_ITEM tool_sources ${CMAKE_CURRENT_SOURCE_DIR}/${source})
  list(APPEND library_sources ${CMAKE_CURRENT_SOURCE_DIR}/${source})
endforeach()
set(mpi_sources ${CMAKE_CURRENT_SOURCE_DIR}/world/no_mpi.cpp)
list(REMOVE_ITEM library_sources ${mpi_sources})
if(MPI_CXX_FOUND)
  file(GLOB mpi_sources CONFIGURE_DEPENDS world/mpi/*.cpp)
endif()

# Recipes and experiments travel inside the program, so that it needs no files.
function(embed folder header namespace type function)
  file(GLOB files CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/${folder}/*.toml)
  set(output ${CMAKE_CURRENT_BINARY_DIR}/embedded_${folder}.cpp)
  add_custom_command(
    OUTPUT ${output}
    COMMAND ${CMAKE_COMMAND} -DOUTPUT=${output} "-DFILES=${files}" -DHEADER=${header} -DNAMESPACE=${namespace}
            -DTYPE=${type} -DFUNCTION=${function} -P ${PROJECT_SOURCE_DIR}/src/method/embed.cmake
    DEPENDS ${files} ${PROJECT_SOURCE_DIR}/src/method/embed.cmake
    VERBATIM)
  set(embedded ${embedded} ${output} PARENT_SCOPE)
endfunction()
embed(recipes method/recipe.h tacit LibraryRecipe library)
embed(experiments study/experiment.h tacit::study TravellingExperiment travelling_experiments)

# So do the style and the script of reports.
set(page_scripts axis.js plot.js page.js)
set(page_styles ${CMAKE_CURRENT_SOURCE_DIR}/report/page/page.css)
list(TRANSFORM page_scripts PREPEND ${CMAKE_CURRENT_SOURCE_DIR}/report/page/)
set(embedded_page ${CMAKE_CURRENT_BINARY_DIR}/embedded_page.cpp)
add_custom_command(
  OUTPUT ${embedded_page}
  COMMAND ${CMAKE_COMMAND} -DOUTPUT=${embedded_page} "-DSTYLES=${page_styles}" "-DSCRIPTS=${page_scripts}"
          -P ${CMAKE_CURRENT_SOURCE_DIR}/report/embed.cmake
  DEPENDS ${page_styles} ${page_scripts} report/embed.cmake
  VERBATIM)

# The library has three parts with different flags. Code that no training step runs is optimized less, which shortens the
# build. MPI's flags apply only to its backend, so builds with and without MPI share all other objects.
add_library(tacit ${library_sources} ${embedded} ${embedded_page})
add_library(tacit_tools OBJECT ${tool_sources})
add_library(tacit_mpi OBJECT ${mpi_sources})
set(alone "/math/|/sockets.cpp$")  # loops for several processors; headers that bear no others
foreach(part tacit tacit_tools tacit_mpi)
  compile_in_batches(${part} ${alone})
  target_include_directories(${part} PUBLIC
    $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}> $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include>)
  # toml++ as headers only: its library is built with exceptions, another namespace than ours.
  target_include_directories(${part} SYSTEM PRIVATE ${TOMLPLUSPLUS_INCLUDE} ${ASIO_INCLUDE})
  target_link_libraries(${part} PUBLIC fmt::fmt Threads::Threads $<BUILD_INTERFACE:tacit_flags>
    PRIVATE ${HWY_LIBRARY} $<BUILD_INTERFACE:nlohmann_json::nlohmann_json> $<BUILD_INTERFACE:Eigen3::Eigen>
    OpenSSL::SSL OpenSSL::Crypto ZLIB::ZLIB ${CMAKE_DL_LIBS})
  target_compile_definitions(${part} PRIVATE TACIT_VERSION="${PROJECT_VERSION}"
    ASIO_STANDALONE ASIO_NO_DEPRECATED ASIO_SEPARATE_COMPILATION ASIO_DISABLE_STD_ALIGNED_ALLOC)
  if(TACIT_FUZZ)
    target_compile_options(${part} PRIVATE -fsanitize=fuzzer-no-link)
  endif()
endforeach()
target_sources(tacit PRIVATE $<TARGET_OBJECTS:tacit_tools> $<TARGET_OBJECTS:tacit_mpi>)
target_include_directories(tacit PUBLIC $<INSTALL_INTERFACE:include> $<INSTALL_INTERFACE:include/tacit>)
target_compile_features(tacit PUBLIC cxx_std_20)

file(GLOB loops math/*.cpp)
set_property(SOURCE ${loops} PROPERTY COMPILE_OPTIONS $<$<CONFIG:Release>:-O3>)
if(TACIT_BATCHES)
  list(FILTER library_sources INCLUDE REGEX ${alone})
  set_property(SOURCE ${library_sources} PROPERTY SKIP_PRECOMPILE_HEADERS ON)
  target_precompile_headers(tacit PRIVATE <algorithm> <chrono> <cmath> <condition_variable> <deque> <filesystem> <fstream>
    <functional> <map> <memory> <mutex> <numeric> <optional> <set> <span> <string> <thread> <vector> <fmt/format.h>)
endif()
set(light_optimization $<$<CONFIG:Release>:-O1>)
if(TACIT_SANITIZE)
  set(light_optimization -O0)  # clang takes minutes to optimize instrumented code
endif()
target_compile_options(tacit_tools PRIVATE ${light_optimization})
if(MPI_CXX_FOUND)
  target_link_libraries(tacit_mpi PRIVATE MPI::MPI_CXX)
  target_compile_definitions(tacit_mpi PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
  target_link_libraries(tacit INTERFACE $<LINK_ONLY:MPI::MPI_CXX>)
endif()

# Networks on libtorch, loaded by a program once it trains one.
if(TORCH_FOUND)
  file(GLOB torch_sources CONFIGURE_DEPENDS network/torch/*.cpp)
  add_library(tacit_torch MODULE ${torch_sources} base/error.cpp)
  compile_in_batches(tacit_torch "^$")
  target_include_directories(tacit_torch PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
  target_include_directories(tacit_torch SYSTEM PRIVATE ${TORCH_INCLUDE} ${TORCH_INCLUDE}/torch/csrc/api/include)
  target_compile_definitions(tacit_torch PRIVATE TACIT_VERSION="${PROJECT_VERSION}")
  target_link_libraries(tacit_torch PRIVATE fmt::fmt ${TORCH_LIBRARY} ${C10_LIBRARY} tacit_flags)
  install(TARGETS tacit_torch LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR})
endif()

# The C face, for programs in any language: one build for all of them.
file(GLOB capi_sources CONFIGURE_DEPENDS capi/*.cpp)
add_library(tacit_c SHARED ${capi_sources})
compile_in_batches(tacit_c "^$")
target_link_libraries(tacit_c PRIVATE tacit nlohmann_json::nlohmann_json)
target_compile_definitions(tacit_c PRIVATE TACIT_VERSION="${PROJECT_VERSION}")
target_include_directories(tacit_c INTERFACE $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include> $<INSTALL_INTERFACE:include>)
target_link_options(tacit_c PRIVATE LINKER:--version-script=${CMAKE_CURRENT_SOURCE_DIR}/capi/symbols.map)
set_target_properties(tacit_c PROPERTIES SOVERSION 2 LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/capi/symbols.map)
install(TARGETS tacit_c EXPORT tacit)

file(GLOB cli_sources CONFIGURE_DEPENDS cli/*.cpp)
add_executable(tacit_cli ${cli_sources})
compile_in_batches(tacit_cli "^$")
target_compile_options(tacit_cli PRIVATE ${light_optimization})
set_target_properties(tacit_cli PROPERTIES OUTPUT_NAME tacit RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
target_link_libraries(tacit_cli PRIVATE tacit CLI11::CLI11 Eigen3::Eigen nlohmann_json::nlohmann_json)
target_compile_definitions(tacit_cli PRIVATE TACIT_VERSION="${PROJECT_VERSION}")

install(TARGETS tacit_cli)
install(TARGETS tacit EXPORT tacit)
install(DIRECTORY ${PROJECT_SOURCE_DIR}/include/ DESTINATION include)
install(DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR}/ DESTINATION include/tacit FILES_MATCHING PATTERN "*.h")
install(EXPORT tacit NAMESPACE tacit:: FILE tacitTargets.cmake DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/tacit)
set(TACIT_HAS_MPI ${MPI_CXX_FOUND})
configure_file(${PROJECT_SOURCE_DIR}/cmake/tacitConfig.cmake.in ${PROJECT_BINARY_DIR}/tacitConfig.cmake @ONLY)
install(FILES ${PROJECT_BINARY_DIR}/tacitConfig.cmake ${PROJECT_BINARY_DIR}/tacitConfigVersion.cmake
  DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/tacit)
write_basic_package_version_file(${PROJECT_BINARY_DIR}/tacitConfigVersion.cmake COMPATIBILITY SameMinorVersion)
