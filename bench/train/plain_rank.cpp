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

constexpr long warmup_steps = 3;  // steps
constexpr long images = 512;

struct Fnn3 : nn::Module {
  nn::Linear first{3072, 200}, second{200, 200}, last{200, 10};

  Fnn3() {
    register_module("first", first);
    register_module("second", second);
    register_module("last", last);
  }
  Tensor forward(const Tensor& x) { return last(torch::relu(second(torch::relu(first(x.flatten(1)))))); }
};

nn::Conv2d filter(long in, long out, long stride = 1) {
  return nn::Conv2d(nn::Conv2dOptions(in, out, 3).stride(stride).padding(1).bias(false));
}

struct Block : nn::Module {
  nn::Conv2d first, second;
  nn::BatchNorm2d first_norm, second_norm;
  long extra_channels;

  Block(long in, long out)
      : first(filter(in, out, out > in ? 2 : 1)),
        second(filter(out, out)),
        first_norm(out),
        second_norm(out),
        extra_channels(out - in) {
    register_module("first", first);
    register_module("second", second);
    register_module("first_norm", first_norm);
    register_module("second_norm", second_norm);
  }
  Tensor forward(const Tensor& x) {
    const Tensor inner = second_norm(second(torch::relu(first_norm(first(x)))));
    if (extra_channels == 0) return torch::relu(inner + x);
    const Tensor downsampled = x.slice(2, 0, {}, 2).slice(3, 0, {}, 2);
    return torch::relu(inner + torch::constant_pad_nd(downsampled, {0, 0, 0, 0, extra_channels / 2,
                                                                    extra_channels - extra_channels / 2}));
  }
};

struct Resnet20 : nn::Module {
  nn::Conv2d first = filter(3, 16);
  nn::BatchNorm2d norm{16};
  std::vector<std::shared_ptr<Block>> blocks;
  nn::Linear last{64, 10};

  Resnet20() {
    register_module("first", first);
    register_module("norm", norm);
    long in = 16;
    for (const long out : {16, 16, 16, 32, 32, 32, 64, 64, 64}) {
      blocks.push_back(
          register_module(fmt::format("block{}", blocks.size()), std::make_shared<Block>(in, out)));
      in = out;
    }
    register_module("last", last);
  }
  Tensor forward(Tensor x) {
    x = torch::relu(norm(first(x)));
    for (const auto& block : blocks) x = block->forward(x);
    return last(x.mean({2, 3}));
  }
};

// Returns the total time of the requested steps.
template <class Network>
double train(Network& model, const RankCommand& command) {
  torch::optim::SGD optimizer(model.parameters(), 0.01);
  const Tensor pixels = torch::randn({images, 3, 32, 32}), labels = torch::randint(10, {images});
  auto begin = std::chrono::steady_clock::now();
  for (long step = 0; step < warmup_steps + command.rounds; ++step) {
    if (step == warmup_steps) begin = std::chrono::steady_clock::now();
    const Tensor batch = torch::randint(images, {static_cast<long>(command.bytes)});
    optimizer.zero_grad();
    const Tensor loss = nn::functional::cross_entropy(model.forward(pixels.index_select(0, batch)),
                                                      labels.index_select(0, batch));
    loss.backward();
    optimizer.step();
    if (!std::isfinite(loss.item<float>())) return 0;
  }
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
}

template <class Network>
void serve(const std::string& directory) {
  Network model;
  CommandChannel channel(directory, 0);
  for (RankCommand command; channel.next(command);) channel.reply_seconds({train(model, command)});
}

}  // namespace
}  // namespace tacit::bench

int main(int count, char** argv) {
  using namespace tacit::bench;
  if (count != 3) {
    fmt::print(stderr, "usage: plain_rank DIR fnn3|resnet20\n");
    return 2;
  }
  torch::set_num_threads(1);
  if (std::string_view(argv[2]) == "fnn3") {
    serve<Fnn3>(argv[1]);
  } else {
    serve<Resnet20>(argv[1]);
  }
  return 0;
}
