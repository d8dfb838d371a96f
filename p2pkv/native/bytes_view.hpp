// Access to the contents of a Python bytes object through the stable ABI.
#pragma once
#include <nanobind/nanobind.h>

#include <string_view>

namespace p2pkv {

// The caller has checked that `bytes` is a bytes object, and keeps it alive. Needs the GIL; the result does not.
inline std::string_view bytes_view(nanobind::handle bytes) {
    return {PyBytes_AsString(bytes.ptr()), static_cast<size_t>(Py_SIZE(bytes.ptr()))};
}

}  // namespace p2pkv
