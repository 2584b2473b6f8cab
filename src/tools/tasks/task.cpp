#include "tasks/task.h"

#include "tasks/factories.h"

namespace tacit {

const Registry<Task>& tasks() {
  using namespace task;
  static constexpr RegistryEntry<Task> items[] = {
      {"mlp", "A small MLP classifier on synthetic clusters", make_mlp},
      {"logistic", "Logistic regression on synthetic data, as in the Gossip-PGA paper", make_logistic},
      {"quadratic", "One quadratic per node, with a known optimum", make_quadratic},
      {"libsvm", "Logistic regression on a LIBSVM file", make_libsvm},
      {"fnn3", "A three-layer fully connected image classifier (libtorch)", make_image_task},
      {"cnn", "A two-layer convolutional image classifier (libtorch)", make_image_task},
      {"convnet", "A four-layer convolutional image classifier with batch normalization (libtorch)",
       make_image_task},
      {"resnet20", "ResNet-20 for small images (libtorch)", make_image_task},
      {"vgg16", "VGG-16 for small images (libtorch)", make_image_task},
      {"lstm", "An LSTM language model (libtorch)", make_lstm},
      {"transformer", "A transformer language model (libtorch)", make_transformer},
      {"bert", "A BERT-style masked language model (libtorch)", make_transformer},
      {"unequal", "Wraps a task for machines of unequal speed: faster ranks process more batches per step",
       make_unequal},
  };
  static constexpr Registry<Task> registry("task", items);
  return registry;
}

}  // namespace tacit
