#include "backends/tcp/channels.h"

#include <fmt/format.h>

#include <algorithm>

namespace tacit::tcp {

int Channels::open(int peer, const std::string& name) {
  const long number = ++opened_[{peer, name}];
  const Hash key =
      sha256(fmt::format("{} {} {} {}", std::min(rank_, peer), std::max(rank_, peer), number, name));
  const auto [inner, outer] = make_socket_pair();
  pair(key, adopt_socket(loop_, inner));
  if (peer < rank_) {
    dial_(peer, key, [this, key](std::unique_ptr<Stream> stream) {
      stream ? pair(key, std::move(stream)) : void(unpaired_.erase(key));
    });
  }
  return outer;
}

void Channels::pair(const Hash& key, std::unique_ptr<Stream> stream) {
  auto first = unpaired_.extract(key);
  if (first) return forwarder_.splice(std::move(first.mapped()), std::move(stream));
  unpaired_[key] = std::move(stream);
}

}  // namespace tacit::tcp
