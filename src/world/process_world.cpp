#include "world/process_world.h"

namespace tacit {

void ProcessWorld::run(const NodeFactory& make) {
  std::unique_ptr<NodeProgram> program;
  try {
    program = make(open_engine());
    while (program->advance()) {
    }
    close_engine();
  } catch (...) {
    abandon_engine(std::move(program));
  }
}

void ProcessWorld::abandon_engine(std::unique_ptr<NodeProgram> program) {
  try {
    throw;
  } catch (const Regroup&) {
    throw Regroup(change_membership(std::move(program)));
  } catch (const std::exception& error) {
    fail_engine(std::move(program), error);
    throw;
  }
}

}  // namespace tacit
