// Codecs that need neither state nor the shapes of the tensors, through the public interface.
#pragma once

#include "algorithms/compression/codec.h"
#include "tacit/extension.h"

namespace tacit::codec {

// Returns a codec without costs. If it is biased, this reads the argument `error_decay`.
std::unique_ptr<CodecConfig> stateless_codec(
    Args& args, const std::shared_ptr<const extension::StatelessCodec>& definition);

// Returns the codec that a user has defined, after testing it.
std::unique_ptr<CodecConfig> make_extension_codec(Args& args);

}  // namespace tacit::codec
