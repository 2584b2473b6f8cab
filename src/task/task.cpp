#include "task/task.h"

namespace tacit {
namespace task {

std::unique_ptr<Task> make_quadratic(Args& args);
std::unique_ptr<Task> make_logistic(Args& args);
std::unique_ptr<Task> make_libsvm(Args& args);
std::unique_ptr<Task> make_mlp(Args& args);
std::unique_ptr<Task> make_image_task(Args& args);
std::unique_ptr<Task> make_lstm(Args& args);
std::unique_ptr<Task> make_transformer(Args& args);
std::unique_ptr<Task> make_unequal(Args& args);

}  // namespace task

const Shelf<Task>& tasks() {
  using namespace task;
  static constexpr Item<Task> items[] = {
      {"mlp", "a small network on generated clusters, with accuracy", make_mlp},
      {"logistic", "logistic regression on generated data, as in the Gossip-PGA paper", make_logistic},
      {"quadratic", "a quadratic per node, with a known optimum", make_quadratic},
      {"libsvm", "logistic regression on a file in LIBSVM's format", make_libsvm},
      {"fnn3", "three affine maps on images, by libtorch", make_image_task},
      {"cnn", "two convolutions on images, by libtorch", make_image_task},
      {"resnet20", "a residual network for small images, by libtorch", make_image_task},
      {"vgg16", "thirteen convolutions on small images, by libtorch", make_image_task},
      {"lstm", "a language model that remembers, by libtorch", make_lstm},
      {"transformer", "a language model that attends, by libtorch", make_transformer},
      {"unequal", "another task on machines of unequal speed: some learn from more batches", make_unequal},
  };
  static constexpr Shelf<Task> shelf("task", items);
  return shelf;
}

}  // namespace tacit
