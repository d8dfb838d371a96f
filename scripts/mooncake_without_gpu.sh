#!/usr/bin/env bash
# Lets Mooncake's CUDA build, installed in the directory $1, load on a machine without NVIDIA's driver.
# It gets CUDA's real runtime, and a driver whose every function returns CUDA_ERROR_NO_DEVICE.
set -euo pipefail

packages=$1
libraries=$packages/mooncake_transfer_engine.libs # only Mooncake searches this directory
cp "$packages/nvidia/cuda_runtime/lib/libcudart.so.12" "$libraries"
nm --dynamic --undefined-only "$packages"/mooncake/{mooncake_client,_store*.so} |
  awk '$2 ~ /^cu[A-Z]/ { print "int " $2 "(void) { return 100; }" }' |
  sort -u |
  cc -shared -fPIC -x c - -o "$libraries/libcuda.so.1"
