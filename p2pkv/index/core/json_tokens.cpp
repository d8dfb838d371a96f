#include "json_tokens.hpp"

#include <algorithm>
#include <bit>
#include <cstring>

namespace p2pkv::index {
namespace {

constexpr std::size_t kReserved = 1 << 16;  // initial capacity in tokens; the buffer grows on demand

/// A JSON scanner that validates only what it needs. A full parser reads the rest of the text later.
class Scanner {
 public:
  explicit Scanner(std::string_view text) : text_(text) {}

  std::size_t at() const { return at_; }
  bool take(char wanted) {
    space();
    if (peek() != wanted) return false;
    ++at_;
    return true;
  }
  /// Reads a string without decoding its escapes, so a name written with escapes matches no field.
  bool string(std::string_view& out) {
    if (!take('"')) return false;
    const std::size_t begin = at_;
    for (;; ++at_) {
      const std::size_t quote = text_.find('"', at_);
      if (quote == std::string_view::npos) return false;
      std::size_t backslashes = 0;
      while (text_[quote - 1 - backslashes] == '\\') ++backslashes;  // the opening quote ends the run at the latest
      at_ = quote;
      if (backslashes % 2 == 0) break;
    }
    out = text_.substr(begin, at_++ - begin);
    return true;
  }
  /// Skips one value of any type.
  bool skip() {
    std::size_t depth = 0;
    std::string_view ignored;
    do {
      space();
      const char c = peek();
      if (c == '"') {
        if (!string(ignored)) return false;
      } else if (c == '{' || c == '[') {
        ++depth, ++at_;
      } else if (c == '}' || c == ']') {
        if (depth == 0) return false;
        --depth, ++at_;
      } else if (c == ',' || c == ':') {
        if (depth == 0) return false;
        ++at_;
      } else {
        const std::size_t begin = at_;
        while (at_ < text_.size() && !ends_scalar(text_[at_])) ++at_;
        if (at_ == begin) return false;
      }
    } while (depth != 0);
    return true;
  }
  bool tokens(std::vector<std::uint32_t>& out) {
    if (!take('[')) return false;
    if (take(']')) return true;
    out.reserve(std::min((text_.size() - at_) / 4, kReserved));
    do {
      space();
      const std::size_t begin = at_;
      std::uint64_t id = 0;
      if (!short_number(id)) {
        for (; is_digit(peek()); ++at_) {
          id = id * 10 + static_cast<std::uint64_t>(text_[at_] - '0');
          if (id >> 32U != 0) return false;
        }
      }
      if (at_ == begin || (text_[begin] == '0' && at_ != begin + 1)) return false;
      if (peek() == '.') {  // accept 16.0, because some clients have only floating-point numbers
        const std::size_t point = at_++;
        while (peek() == '0') ++at_;
        if (at_ == point + 1) return false;
      }
      out.push_back(static_cast<std::uint32_t>(id));
    } while (take(','));
    return take(']');
  }
  void space() {
    char c;
    while ((c = peek()) <= ' ' && (c == ' ' || c == '\n' || c == '\t' || c == '\r')) ++at_;
  }

 private:
  /// Parses 1 to 7 digits at once, because a branch on the length is unpredictable. Returns false if it cannot.
  bool short_number(std::uint64_t& out) {
    std::uint64_t eight;
    if (text_.size() - at_ < sizeof eight) return false;
    std::memcpy(&eight, text_.data() + at_, sizeof eight);
    eight ^= 0x3030303030303030U;  // digits become 0 to 9, and other characters larger values
    const std::uint64_t others = ((eight + 0x7676767676767676U) | eight) & 0x8080808080808080U;
    const auto digits = static_cast<unsigned>(std::countr_zero(others)) / 8;
    if (digits == 0 || digits == sizeof eight) return false;
    eight <<= 64 - 8 * digits;  // pad with leading zeros
    eight = eight * 10 + (eight >> 8U);  // pairs, in every other byte; then their sum, times 10^6, 10^4, 100 and 1
    constexpr std::uint64_t kPairs = 0x000000FF000000FFU;
    out = ((eight & kPairs) * 0x000F424000000064U + (eight >> 16U & kPairs) * 0x0000271000000001U) >> 32U;
    at_ += digits;
    return true;
  }
  static bool is_digit(char c) { return c >= '0' && c <= '9'; }
  char peek() const { return at_ < text_.size() ? text_[at_] : '\0'; }
  static bool ends_scalar(char c) {
    switch (c) {
      case ' ': case '\t': case '\r': case '\n': case ',': case ':': case '[': case ']': case '{': case '}': case '"':
        return true;
      default:
        return false;
    }
  }

  std::string_view text_;
  std::size_t at_ = 0;
};

}  // namespace

std::optional<TokenField> token_field(std::string_view json, std::string_view name) {
  Scanner scanner(json);
  std::optional<TokenField> found;
  if (!scanner.take('{')) return {};
  do {
    std::string_view key;
    if (!scanner.string(key) || !scanner.take(':')) return {};
    if (key != name) {
      if (!scanner.skip()) return {};
      continue;
    }
    if (found) return {};
    const std::size_t begin = scanner.at();
    found.emplace();
    if (!scanner.tokens(found->tokens)) return {};
    found->begin = begin;
    found->end = scanner.at();
  } while (scanner.take(','));
  if (!scanner.take('}')) return {};
  return found;
}

std::optional<std::vector<Member>> json_members(std::string_view json, std::size_t limit) {
  Scanner scanner(json);
  const bool object = scanner.take('{');
  if (!object && !scanner.take('[')) return {};
  const char closing = object ? '}' : ']';
  std::vector<Member> members;
  if (scanner.take(closing)) return members;
  do {
    if (members.size() == limit) return members;
    Member member{};
    if (object) {
      std::string_view name;
      if (!scanner.string(name) || !scanner.take(':')) return {};
      member.name_begin = static_cast<std::size_t>(name.data() - json.data());
      member.name_end = member.name_begin + name.size();
    }
    scanner.space();
    member.begin = scanner.at();
    if (!scanner.skip()) return {};
    member.end = scanner.at();
    members.push_back(member);
  } while (scanner.take(','));
  if (!scanner.take(closing)) return {};
  return members;
}

}  // namespace p2pkv::index
