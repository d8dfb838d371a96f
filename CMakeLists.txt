# Three extensions: p2pkv._native (block store, checksums, socket I/O without the GIL), p2pkv.index._core (prefix index)
# and p2pkv.gossip._gossip (membership and block ownership gossip, and its simulator).
cmake_minimum_required(VERSION 3.20)
project(p2pkv LANGUAGES CXX)

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
option(P2PKV_SANITIZE "Build with AddressSanitizer and UBSan" OFF)

find_package(Python 3.11 REQUIRED COMPONENTS Interpreter Development.Module)
find_package(Threads REQUIRED)
execute_process(COMMAND "${Python_EXECUTABLE}" -m nanobind --cmake_dir
                OUTPUT_STRIP_TRAILING_WHITESPACE OUTPUT_VARIABLE nanobind_ROOT)
find_package(nanobind CONFIG REQUIRED)

add_compile_options(-Wall -Wextra -fvisibility=hidden)
if(P2PKV_SANITIZE)
  add_compile_options(-fsanitize=address,undefined -fno-omit-frame-pointer -g)
  add_link_options(-fsanitize=address,undefined)
endif()

file(GLOB NATIVE_SOURCES CONFIGURE_DEPENDS p2pkv/native/*.cpp p2pkv/native/bindings/*.cpp p2pkv/store/core/*.cpp)
list(APPEND NATIVE_SOURCES p2pkv/index/core/index_key.cpp)
nanobind_add_module(_native NOMINSIZE ${NATIVE_SOURCES})
target_include_directories(_native SYSTEM PRIVATE third_party/xxhash)
target_include_directories(_native PRIVATE p2pkv/native p2pkv/store/core)
target_link_libraries(_native PRIVATE Threads::Threads)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
  # The same checksum for three vector widths; hash.cpp picks one at run time.
  set_source_files_properties(p2pkv/native/hash_avx2.cpp PROPERTIES COMPILE_OPTIONS "-mavx2")
  set_source_files_properties(p2pkv/native/hash_avx512.cpp PROPERTIES COMPILE_OPTIONS
    "-mavx512f;-mavx2;-Wno-maybe-uninitialized;-Wno-uninitialized")  # false positives of gcc 12 in avx512fintrin.h
endif()
install(TARGETS _native LIBRARY DESTINATION p2pkv)

file(GLOB INDEX_SOURCES CONFIGURE_DEPENDS p2pkv/index/core/*.cpp)
if(INDEX_SOURCES)
  nanobind_add_module(_core NOMINSIZE ${INDEX_SOURCES})
  target_include_directories(_core SYSTEM PRIVATE third_party/xxhash)
  target_include_directories(_core PRIVATE p2pkv/index/core)
  target_link_libraries(_core PRIVATE Threads::Threads)
  install(TARGETS _core LIBRARY DESTINATION p2pkv/index)
endif()

file(GLOB GOSSIP_SOURCES CONFIGURE_DEPENDS p2pkv/gossip/core/*.cpp p2pkv/gossip/simulator/*.cpp)
nanobind_add_module(_gossip NOMINSIZE ${GOSSIP_SOURCES})
target_include_directories(_gossip PRIVATE p2pkv/gossip/core p2pkv/gossip/simulator)
install(TARGETS _gossip LIBRARY DESTINATION p2pkv/gossip)
