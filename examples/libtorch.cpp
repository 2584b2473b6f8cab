// Trains a LibTorch model. The three marked lines make it data-parallel.
//
//   tacit launch --nproc-per-node 4 --no-python ./libtorch gossip-pga
#include <tacit/libtorch.h>
#include <torch/torch.h>

#include <cstdio>

// Samples points in a square, labeled by whether they are inside a ring.
std::pair<torch::Tensor, torch::Tensor> sample_batch(int count) {
  const torch::Tensor points = 4 * torch::rand({count, 2}) - 2;
  const torch::Tensor radius = points.norm(2, 1);
  return {points, ((radius > 0.7) & (radius < 1.6)).to(torch::kLong)};
}

int main(int argc, char** argv) {
  namespace nn = torch::nn;
  torch::set_num_threads(1);
  nn::Sequential model(nn::Linear(2, 64), nn::BatchNorm1d(64), nn::ReLU(), nn::Linear(64, 64), nn::ReLU(),
                       nn::Linear(64, 2));
  torch::optim::Adam optimizer(model->parameters(), torch::optim::AdamOptions(0.01));
  const tacit::Method method = argc > 1 ? argv[1] : tacit::Method::gossip_pga();

  tacit::TorchSession session(*model, optimizer, method, {.steps = 400});  // 1
  torch::manual_seed(session.rank());
  for (int step = 0; step < 400; ++step) {
    const auto [points, labels] = sample_batch(64);
    optimizer.zero_grad();
    const torch::Tensor loss = nn::functional::cross_entropy(model->forward(points), labels);
    loss.backward();
    session.step(loss);  // 2, in place of optimizer.step()
  }
  session.end();  // 3

  model->eval();
  torch::manual_seed(12345);
  const auto [points, labels] = sample_batch(2000);
  const double accuracy = model->forward(points).argmax(1).eq(labels).to(torch::kFloat).mean().item<double>();
  std::printf("rank %d of %d: accuracy %.2f%%\n", session.rank(), session.size(), 100 * accuracy);
  return accuracy > 0.9 ? 0 : 1;
}
