// Expects two runs to have bitwise identical results.
#pragma once

#include <gtest/gtest.h>

#include "harness.h"

namespace tacit::test {

inline void expect_same(const Result& a, const Result& b) {
  EXPECT_EQ(bits(a), bits(b));
  EXPECT_EQ(a.mass, b.mass);
  ASSERT_EQ(a.samples.size(), b.samples.size());
  for (std::size_t k = 0; k < a.samples.size(); ++k) {
    EXPECT_EQ(a.samples[k].loss, b.samples[k].loss);
    EXPECT_EQ(a.samples[k].bytes, b.samples[k].bytes);
    EXPECT_EQ(a.samples[k].messages, b.samples[k].messages);
    EXPECT_EQ(a.samples[k].averages, b.samples[k].averages);
  }
}

}  // namespace tacit::test
