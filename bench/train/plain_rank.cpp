// Baseline that trains a model with plain LibTorch. Usage: plain_rank DIR MODEL. Accepts `run` from
// commands.h, where BYTES is the batch size.
#include <fmt/core.h>
#include <torch/torch.h>

#include <chrono>
#include <string_view>

#include "bench/net/commands.h"

namespace tacit::bench {
namespace {

namespace nn = torch::nn;
using torch::Tensor;

constexpr long warmup_steps = 3;
constexpr long images = 512;

nn::Sequential fnn3() {
  return nn::Sequential(nn::Flatten(), nn::Linear(3072, 200), nn::ReLU(), nn::Linear(200, 200), nn::ReLU(),
                        nn::Linear(200, 10));
}

nn::Conv2d conv3x3(long in, long out, long stride = 1) {
  return nn::Conv2d(nn::Conv2dOptions(in, out, 3).stride(stride).padding(1).bias(false));
}

struct Block : nn::Module {
  nn::Sequential layers;
  long extra_channels;

  Block(long in, long out)
      : layers(conv3x3(in, out, out > in ? 2 : 1), nn::BatchNorm2d(out), nn::ReLU(), conv3x3(out, out),
               nn::BatchNorm2d(out)),
        extra_channels(out - in) {
    register_module("layers", layers);
  }
  Tensor forward(const Tensor& x) {
    const Tensor inner = layers->forward(x);
    if (extra_channels == 0) return torch::relu(inner + x);
    const Tensor downsampled = x.slice(2, 0, {}, 2).slice(3, 0, {}, 2);
    return torch::relu(inner + torch::constant_pad_nd(downsampled, {0, 0, 0, 0, extra_channels / 2,
                                                                    extra_channels - extra_channels / 2}));
  }
};

nn::Sequential resnet20() {
  nn::Sequential model(conv3x3(3, 16), nn::BatchNorm2d(16), nn::ReLU());
  long in = 16;
  for (const long out : {16, 16, 16, 32, 32, 32, 64, 64, 64}) {
    model->push_back(std::make_shared<Block>(in, out));
    in = out;
  }
  model->push_back(nn::Functional([](const Tensor& x) { return x.mean({2, 3}); }));
  model->push_back(nn::Linear(64, 10));
  return model;
}

// Returns the total time of the requested steps.
double train(nn::Sequential& model, const RankCommand& command) {
  torch::optim::SGD optimizer(model->parameters(), 0.01);
  const Tensor pixels = torch::randn({images, 3, 32, 32}), labels = torch::randint(10, {images});
  auto begin = std::chrono::steady_clock::now();
  for (long step = 0; step < warmup_steps + command.rounds; ++step) {
    if (step == warmup_steps) begin = std::chrono::steady_clock::now();
    const Tensor batch = torch::randint(images, {static_cast<long>(command.bytes)});
    optimizer.zero_grad();
    const Tensor loss = nn::functional::cross_entropy(model->forward(pixels.index_select(0, batch)),
                                                      labels.index_select(0, batch));
    loss.backward();
    optimizer.step();
    if (!std::isfinite(loss.item<float>())) return 0;
  }
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
}

}  // namespace
}  // namespace tacit::bench

int main(int argc, char** argv) {
  using namespace tacit::bench;
  if (argc != 3) {
    fmt::print(stderr, "usage: plain_rank DIR fnn3|resnet20\n");
    return 2;
  }
  torch::set_num_threads(1);
  torch::nn::Sequential model = std::string_view(argv[2]) == "fnn3" ? fnn3() : resnet20();
  CommandChannel channel(argv[1], 0);
  for (RankCommand command; channel.next(command);) channel.reply_seconds({train(model, command)});
  return 0;
}
