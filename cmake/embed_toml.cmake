# Writes OUTPUT, a C++ file that embeds FILES. It defines FUNCTION, declared in HEADER, which returns them as a span of TYPE.
set(rows "")
foreach(file IN LISTS FILES)
  get_filename_component(name "${file}" NAME_WE)
  file(READ "${file}" text)
  string(APPEND rows "    {\"${name}\", R\"file(${text})file\"},\n")
endforeach()
file(WRITE "${OUTPUT}" "#include \"${HEADER}\"\n\nnamespace ${NAMESPACE} {\n\nstd::span<const ${TYPE}> ${FUNCTION}() {\n  static constexpr ${TYPE} files[] = {\n${rows}  };\n  return files;\n}\n\n}  // namespace ${NAMESPACE}\n")
