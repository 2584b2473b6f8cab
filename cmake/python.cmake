# Installs the shared library and the `tacit` program into the Python package. Only scikit-build-core uses this file; it
# installs the `python` component and nothing else (see pyproject.toml).
set(package tacit)
if(SKBUILD_STATE STREQUAL "editable")  # the package looks for both files next to its sources
  set(package ${PROJECT_SOURCE_DIR}/python/tacit)
endif()

set_property(TARGET tacit_c PROPERTY SOVERSION)  # wheels cannot contain symbolic links
set_target_properties(tacit_c tacit_cli PROPERTIES INSTALL_RPATH "" INSTALL_RPATH_USE_LINK_PATH ON)
install(TARGETS tacit_c LIBRARY DESTINATION ${package} COMPONENT python)
install(TARGETS tacit_cli RUNTIME DESTINATION ${package}/bin COMPONENT python)
install(DIRECTORY ${PROJECT_SOURCE_DIR}/include DESTINATION ${SKBUILD_DATA_DIR} COMPONENT python)  # for extensions
if(TORCH_FOUND)  # the system's LibTorch, which only the program loads
  set_target_properties(tacit_cli PROPERTIES INSTALL_RPATH $ORIGIN)
  install(TARGETS tacit_torch LIBRARY DESTINATION ${package}/bin COMPONENT python)
endif()
if(TACIT_BUNDLED_LICENSES)  # see scripts/manylinux-toolchain
  install(DIRECTORY ${TACIT_BUNDLED_LICENSES}/ DESTINATION ${SKBUILD_METADATA_DIR}/licenses/bundled COMPONENT python)
endif()
