// The factories that codec.cpp registers and other files define.
#pragma once

#include <memory>

#include "algorithms/compression/codec.h"

namespace tacit::codec {

std::unique_ptr<CodecConfig> make_int8(Args& args);
std::unique_ptr<CodecConfig> make_qsgd(Args& args);
std::unique_ptr<CodecConfig> make_sign(Args& args);
std::unique_ptr<CodecConfig> make_topk(Args& args);
std::unique_ptr<CodecConfig> make_gaussiank(Args& args);
std::unique_ptr<CodecConfig> make_randk(Args& args);
std::unique_ptr<CodecConfig> make_powersgd(Args& args);
std::unique_ptr<CodecConfig> make_two_means(Args& args);
std::unique_ptr<CodecConfig> make_chunk_topk(Args& args);
std::unique_ptr<CodecConfig> make_sparse(Args& args);
std::unique_ptr<CodecConfig> make_radial(Args& args);

}  // namespace tacit::codec
