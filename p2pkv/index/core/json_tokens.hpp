// Reads token ids and the outline of a JSON body without creating a Python object per value.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string_view>
#include <vector>

namespace p2pkv::index {

/// An array of unsigned 32-bit integers from a JSON object, with its offsets in the text.
struct TokenField {
  std::vector<std::uint32_t> tokens;
  std::size_t begin, end;
};

/// Returns nothing if the text is malformed, or the name is missing or repeated. The full parser reports the error.
std::optional<TokenField> token_field(std::string_view json, std::string_view name);

/// Byte offsets of one member of an object or array. The name excludes its quotes, and is empty in an array.
struct Member {
  std::size_t name_begin, name_end, begin, end;
};

/// Returns the first `limit` members of the object or array that `json` starts with, or nothing if it is malformed.
/// Values are skipped, not validated, so NaN, lone surrogates and any nesting depth are accepted.
std::optional<std::vector<Member>> json_members(std::string_view json, std::size_t limit);

}  // namespace p2pkv::index
