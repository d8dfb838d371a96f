// Conversions between Python's block hashes and packed arrays, and their C++ forms. All of them need the GIL.
#pragma once
#include <nanobind/nanobind.h>

#include <cstring>
#include <vector>

#include "buffer.hpp"
#include "bytes_view.hpp"

namespace p2pkv::packed {

inline std::string_view view(nanobind::handle bytes) {
    if (!PyBytes_CheckExact(bytes.ptr())) throw nanobind::type_error("a block key must be bytes");
    return bytes_view(bytes);
}

// Views into a Python sequence of bytes. This keeps the sequence alive; it must not be modified meanwhile.
class Keys {
  public:
    explicit Keys(nanobind::handle sequence)
        : items_(nanobind::steal(PySequence_Fast(sequence.ptr(), "block keys must be a sequence of bytes"))) {
        if (!items_.is_valid()) throw nanobind::python_error();
        const auto item = PyList_Check(items_.ptr()) ? PyList_GetItem : PyTuple_GetItem;
        views_.resize(static_cast<size_t>(Py_SIZE(items_.ptr())));
        for (size_t i = 0; i < views_.size(); ++i) views_[i] = view(item(items_.ptr(), static_cast<Py_ssize_t>(i)));
    }
    const std::vector<std::string_view>& views() const { return views_; }

  private:
    nanobind::object items_;
    std::vector<std::string_view> views_;
};

inline nanobind::bytes to_bytes(std::string_view bytes) { return nanobind::bytes(bytes.data(), bytes.size()); }

template <class T>
nanobind::bytes pack(const std::vector<T>& items) {
    return nanobind::bytes(reinterpret_cast<const char*>(items.data()), items.size() * sizeof(T));
}

// Copies, because the buffer need not be aligned.
template <class T>
std::vector<T> unpack(nanobind::handle object) {
    const Buffer buffer(object, false);
    if (buffer.size() % sizeof(T) != 0) throw nanobind::value_error("a packed array ends in the middle of an element");
    std::vector<T> out(buffer.size() / sizeof(T));
    if (!out.empty()) std::memcpy(out.data(), buffer.data(), buffer.size());
    return out;
}

}  // namespace p2pkv::packed
