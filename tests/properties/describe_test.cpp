#include <gtest/gtest.h>

#include <set>

#include "algorithms/compression/codec.h"
#include "algorithms/optimizer/outer_optimizer.h"
#include "algorithms/schedule/schedule.h"
#include "algorithms/topology/topology.h"
#include "backends/backend.h"
#include "optimizers/lr_schedule.h"
#include "optimizers/optimizers.h"
#include "simulator/backends.h"
#include "tasks/task.h"

namespace tacit::describe_laws {
namespace {

template <class T>
void expect_described(const Registry<T>& registry) {
  EXPECT_FALSE(registry.items().empty());
  std::set<std::string_view> names;
  for (const RegistryEntry<T>& item : registry.items()) {
    SCOPED_TRACE(item.name);
    EXPECT_TRUE(names.insert(item.name).second) << "duplicate registry entry";
    EXPECT_FALSE(item.help.empty());
    std::set<std::string> parameters;
    for (const Parameter& parameter : Registry<T>::parameters(item)) {
      EXPECT_FALSE(parameter.help.empty()) << parameter.name;
      EXPECT_FALSE(parameter.type.empty()) << parameter.name;
      EXPECT_TRUE(parameters.insert(parameter.name).second) << parameter.name << " is declared twice";
    }
  }
}

TEST(Registries, DocumentEveryEntryAndParameter) {
  expect_described(topologies());
  expect_described(schedules());
  expect_described(codecs());
  expect_described(inner_optimizers());
  expect_described(lr_schedules());
  expect_described(outer_optimizers());
  expect_described(tasks());
  expect_described(backends());
}

// Every default that `tacit list` shows must be valid spec syntax.
template <class T>
void expect_parsable_defaults(const Registry<T>& registry) {
  for (const RegistryEntry<T>& item : registry.items()) {
    for (const Parameter& parameter : Registry<T>::parameters(item)) {
      if (parameter.default_value.empty() || parameter.type == "string") continue;
      const std::string spec =
          std::string(item.name) + "(" + parameter.name + "=" + parameter.default_value + ")";
      EXPECT_NO_THROW((void)parse_spec(spec)) << spec;
    }
  }
}

TEST(Registries, ShowDefaultsThatParse) {
  expect_parsable_defaults(topologies());
  expect_parsable_defaults(schedules());
  expect_parsable_defaults(codecs());
  expect_parsable_defaults(inner_optimizers());
  expect_parsable_defaults(lr_schedules());
  expect_parsable_defaults(outer_optimizers());
  expect_parsable_defaults(tasks());
  expect_parsable_defaults(backends());
}

}  // namespace
}  // namespace tacit::describe_laws
