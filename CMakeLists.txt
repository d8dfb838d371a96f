# Three extensions: p2pkv._native (block store, checksums, socket I/O without the GIL), p2pkv.index._core (prefix index)
# and p2pkv.gossip._gossip (membership and block ownership gossip, and its simulator).
cmake_minimum_required(VERSION 3.26)
project(p2pkv LANGUAGES CXX)

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
option(P2PKV_SANITIZE "Build with AddressSanitizer and UBSan" OFF)
set(P2PKV_CORES_FROM "" CACHE PATH "The build directory of another Python, whose core libraries are used as they are")

find_package(Python 3.11 REQUIRED COMPONENTS Interpreter Development.Module Development.SABIModule)
find_package(Threads REQUIRED)
if(NOT nanobind_DIR)
  execute_process(COMMAND "${Python_EXECUTABLE}" -m nanobind --cmake_dir
                  OUTPUT_STRIP_TRAILING_WHITESPACE OUTPUT_VARIABLE nanobind_ROOT)
endif()
find_package(nanobind CONFIG REQUIRED)

add_compile_options(-Wall -Wextra -fvisibility=hidden)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "aarch64")
  # Compute what x86 computes: by default, char is unsigned here, and a * b + c is rounded once instead of twice.
  add_compile_options(-fsigned-char -ffp-contract=off)
  # Use the LSE atomic instructions if the CPU has them, without requiring more than Armv8.0.
  add_compile_options(-moutline-atomics)
endif()
if(P2PKV_SANITIZE)
  add_compile_options(-fsanitize=address,undefined -fno-omit-frame-pointer -g)
  add_link_options(-fsanitize=address,undefined)
else()
  # The extensions run in engines' images, whose libstdc++ may be older than the compiler's. libgcc_s stays shared,
  # because a process needs a single unwinder.
  add_link_options(-static-libstdc++)
endif()

# Export only the entry point, so that the copy of libstdc++ and PyTorch's never bind to each other's symbols.
file(CONFIGURE OUTPUT exports.map CONTENT "{ global: PyInit_*; local: *; };\n")
add_link_options("LINKER:--version-script=${CMAKE_CURRENT_BINARY_DIR}/exports.map")

# add_extension(NAME PACKAGE_DIRECTORY SOURCE...)
# Only bind_*.cpp and module.cpp include Python. The other sources form the static library NAME_core, which serves every Python.
# Python 3.12 and later get the stable ABI. Each extension has its own nanobind domain, because the extensions of one
# domain handle each other's exceptions, which requires a shared C++ runtime.
function(add_extension name directory)
  set(binding_sources ${ARGN})
  list(FILTER binding_sources INCLUDE REGEX "/(bind_[a-z_]+|module)\\.cpp$")
  set(core_sources ${ARGN})
  list(REMOVE_ITEM core_sources ${binding_sources})
  if(P2PKV_CORES_FROM)
    add_library(${name}_core STATIC IMPORTED)
    set_target_properties(${name}_core PROPERTIES IMPORTED_LOCATION ${P2PKV_CORES_FROM}/lib${name}_core.a)
  else()
    add_library(${name}_core STATIC ${core_sources})
    set_target_properties(${name}_core PROPERTIES POSITION_INDEPENDENT_CODE ON)
    target_compile_options(${name}_core PRIVATE -fno-stack-protector -ffunction-sections -fdata-sections) # as nanobind's
  endif()

  nanobind_add_module(${name} STABLE_ABI NOMINSIZE NB_DOMAIN p2pkv${name} ${binding_sources})
  target_link_libraries(${name} PRIVATE "$<LINK_LIBRARY:WHOLE_ARCHIVE,${name}_core>" Threads::Threads)
  if(Python_VERSION VERSION_GREATER_EQUAL 3.12)
    # Python would prefer an earlier build for its own version to one for the stable ABI.
    install(CODE "file(REMOVE \"\$ENV{DESTDIR}\${CMAKE_INSTALL_PREFIX}/${directory}/${name}.${Python_SOABI}.so\")")
  endif()
  install(TARGETS ${name} LIBRARY DESTINATION ${directory})
endfunction()

include_directories(SYSTEM third_party/xxhash)
include_directories(p2pkv/native p2pkv/store/core p2pkv/index/core p2pkv/gossip/core p2pkv/gossip/simulator)

file(GLOB NATIVE_SOURCES CONFIGURE_DEPENDS p2pkv/native/*.cpp p2pkv/native/bindings/*.cpp p2pkv/native/disk/*.cpp p2pkv/native/gpu/*.cpp
     p2pkv/store/core/*.cpp)
list(APPEND NATIVE_SOURCES p2pkv/index/core/index_key.cpp)
add_extension(_native p2pkv ${NATIVE_SOURCES})
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
  # The same checksum for three vector widths; hash.cpp picks one at run time.
  set_source_files_properties(p2pkv/native/hash_avx2.cpp PROPERTIES COMPILE_OPTIONS "-mavx2")
  set_source_files_properties(p2pkv/native/hash_avx512.cpp PROPERTIES COMPILE_OPTIONS
    "-mavx512f;-mavx2;-Wno-maybe-uninitialized;-Wno-uninitialized")  # false positives of gcc 12 in avx512fintrin.h
endif()

file(GLOB INDEX_SOURCES CONFIGURE_DEPENDS p2pkv/index/core/*.cpp)
add_extension(_core p2pkv/index ${INDEX_SOURCES})

file(GLOB GOSSIP_SOURCES CONFIGURE_DEPENDS p2pkv/gossip/core/*.cpp p2pkv/gossip/simulator/*.cpp)
add_extension(_gossip p2pkv/gossip ${GOSSIP_SOURCES})
