#include "backends/process_backend.h"

namespace tacit {

void ProcessBackend::run(const NodeFactory& factory) {
  std::unique_ptr<NodeProgram> program;
  try {
    program = factory(open_engine());
    while (program->advance()) {
    }
    close_engine();
  } catch (...) {
    abandon_engine(std::move(program));
  }
}

void ProcessBackend::abandon_engine(std::unique_ptr<NodeProgram> program) {
  try {
    throw;
  } catch (const MembershipChanged&) {
    throw MembershipChanged(change_membership(std::move(program)));
  } catch (const std::exception& error) {
    fail_engine(std::move(program), error);
    throw;
  }
}

}  // namespace tacit
