#pragma once

#include <memory>
#include <string>

#include "backends/tcp/gateway.h"
#include "backends/tcp/tcp.h"
#include "tacit/job.h"

struct tacit_job {
  std::unique_ptr<tacit::tcp::Gateway> gateway;  // in each machine's first rank, unless the launcher has it
  std::unique_ptr<tacit::tcp::Job> member;
  int rank = 0;
  std::string description;
};
