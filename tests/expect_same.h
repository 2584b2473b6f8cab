// Expects two runs to have bitwise identical results.
#pragma once

#include <gtest/gtest.h>

#include "harness.h"

namespace tacit::test {

inline void expect_same(const RunResult& a, const RunResult& b) {
  EXPECT_EQ(parameter_bits(a), parameter_bits(b));
  EXPECT_EQ(a.mass, b.mass);
  ASSERT_EQ(a.records.size(), b.records.size());
  for (std::size_t k = 0; k < a.records.size(); ++k) {
    EXPECT_EQ(a.records[k].loss, b.records[k].loss);
    EXPECT_EQ(a.records[k].bytes, b.records[k].bytes);
    EXPECT_EQ(a.records[k].messages, b.records[k].messages);
    EXPECT_EQ(a.records[k].averages, b.records[k].averages);
  }
}

}  // namespace tacit::test
