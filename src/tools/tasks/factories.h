// The factories that task.cpp registers and other files define.
#pragma once

#include <memory>

#include "tasks/task.h"

namespace tacit::task {

std::unique_ptr<Task> make_quadratic(Args& args);
std::unique_ptr<Task> make_logistic(Args& args);
std::unique_ptr<Task> make_libsvm(Args& args);
std::unique_ptr<Task> make_mlp(Args& args);
std::unique_ptr<Task> make_image_task(Args& args);
std::unique_ptr<Task> make_lstm(Args& args);
std::unique_ptr<Task> make_transformer(Args& args);
std::unique_ptr<Task> make_unequal(Args& args);

}  // namespace tacit::task
