// Trains a LibTorch model with a custom training loop.
//
//   tacit launch --nproc-per-node 4 --no-python ./libtorch gossip-pga
#include <tacit/session.h>
#include <torch/torch.h>

#include <cstdio>

// Describes a contiguous float32 tensor for Session::bind.
tacit_tensor describe(const std::string& name, const torch::Tensor& tensor) {
  const auto rows = static_cast<std::size_t>(tensor.dim() > 1 ? tensor.size(0) : 1);
  const auto elements = static_cast<std::size_t>(tensor.numel());
  return {name.c_str(), tensor.data_ptr<float>(), rows, elements / rows, TACIT_FLOAT32};
}

// Samples points in a square, labeled by whether they are inside a ring.
std::pair<torch::Tensor, torch::Tensor> sample_batch(int count) {
  const torch::Tensor points = 4 * torch::rand({count, 2}) - 2;
  const torch::Tensor radius = points.norm(2, 1);
  return {points, ((radius > 0.7) & (radius < 1.6)).to(torch::kLong)};
}

int main(int argc, char** argv) {
  namespace nn = torch::nn;
  torch::set_num_threads(1);
  nn::Sequential model(nn::Linear(2, 64), nn::ReLU(), nn::Linear(64, 64), nn::ReLU(), nn::Linear(64, 2));
  torch::optim::Adam optimizer(model->parameters(), torch::optim::AdamOptions(0.01));

  tacit::Session session(argc > 1 ? argv[1] : "gossip-pga", {{"steps", "400"}});
  std::vector<tacit_tensor> parameters, gradients;
  const auto named = model->named_parameters();
  for (const auto& parameter : named) {
    parameter.value().mutable_grad() = torch::zeros_like(parameter.value());
    parameters.push_back(describe(parameter.key(), parameter.value()));
    gradients.push_back(describe(parameter.key(), parameter.value().grad()));
  }
  session.bind(TACIT_PARAMETERS, parameters);
  session.bind(TACIT_GRADIENTS, gradients);
  session.start();

  torch::manual_seed(session.rank());
  for (int step = 0; step < 400; ++step) {
    const auto [points, labels] = sample_batch(64);
    for (const auto& parameter : named)
      parameter.value().grad().zero_();  // in place: the session holds their addresses
    const torch::Tensor loss = nn::functional::cross_entropy(model->forward(points), labels);
    loss.backward();
    session.step(loss.item<double>(), 0.01, [&] { optimizer.step(); });
  }

  double accuracy = 0;
  session.averaged([&] {
    const auto [points, labels] = sample_batch(2000);
    accuracy = model->forward(points).argmax(1).eq(labels).to(torch::kFloat).mean().item<double>();
  });
  session.end();
  if (session.rank() == 0) std::printf("%d ranks, accuracy %.1f%%\n", session.size(), 100 * accuracy);
  return accuracy > 0.9 ? 0 : 1;
}
