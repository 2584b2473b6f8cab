// Finds the components that users define; see include/tacit/extension.h.
#pragma once

#include <memory>
#include <string>

#include "base/args.h"
#include "base/error.h"
#include "tacit/extension.h"

namespace tacit {

// Returns whether a component's name is the path of a shared library or a Python file, or has been added.
bool is_extension(const std::string& name);
// Returns whether a spec names an extension at any depth. Constructing it would run that code, which a log or
// a checkpoint must not be able to cause.
bool has_extension(const ParsedSpec& spec);

// Makes `name` refer to `factory` in this process. Thread-safe.
void add_extension(const std::string& name, const extension::Factory& factory);
// Returns what has been added under this name, or loads the shared library. It is never unloaded.
extension::Factory find_extension(const std::string& name);

// Calls an extension's code, and converts its exceptions to a RuntimeError that names it.
template <class Body>
auto call_extension(const std::string& name, const Body& body) {
  try {
    return body();
  } catch (const RuntimeError&) {
    throw;
  } catch (const std::exception& error) {
    fail("{}: {}", name, error.what());
  } catch (...) {
    fail("{}: it has thrown something other than a std::exception", name);
  }
}

class ExtensionArguments final : public extension::Arguments {  // NOLINT(*-virtual-class-destructor): final
 public:
  explicit ExtensionArguments(Args& args) : args_(args) {}

  double number(std::string_view name, double default_value) override {
    return args_.number(std::string(name), default_value, "");
  }
  long integer(std::string_view name, long default_value) override {
    return args_.integer(std::string(name), default_value, "");
  }

 private:
  Args& args_;
};

// Constructs the extension that `args` belong to. Throws RuntimeError unless it is of this `kind`.
template <class T>
std::unique_ptr<T> make_extension(Args& args, T* (*extension::Factory::*function)(extension::Arguments&),
                                  const char* kind) {
  const auto create = find_extension(args.owner()).*function;
  if (create == nullptr) fail("{} does not define a {}", args.owner(), kind);
  ExtensionArguments arguments(args);
  return call_extension(args.owner(), [&] { return std::unique_ptr<T>(create(arguments)); });
}

}  // namespace tacit
