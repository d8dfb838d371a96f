#!/bin/bash
# Builds the aarch64 wheel on an x86 machine, and runs it under emulation. It tests correctness, not performance.
#
#   scripts/arm.sh --packages          list the required Debian packages
#   scripts/arm.sh wheel               cross-compile the checkout; only what changed is rebuilt
#   scripts/arm.sh kernel              build the kernel with 64 KiB pages
#   scripts/arm.sh 4k COMMAND...       run a command under qemu-user, which has this machine's 4 KiB pages
#   scripts/arm.sh 64k COMMAND...      run a command on that kernel, in a machine without a network
#
# A command runs in a temporary directory that has a copy of tests/. There, `python` is an aarch64 interpreter with the
# wheel that was built last. Both kinds of command may read and write the directory TEST_ARM_EXCHANGE, if that is set.
set -euo pipefail
PACKAGES="g++-aarch64-linux-gnu qemu-user qemu-system-arm mmdebstrap python3 busybox-static e2fsprogs flex bison bc xz-utils"
GUEST_PACKAGES=python3,libpython3-dev,libstdc++6,libnuma1,busybox-static
# Like Grace, it has NEON, SHA-2 and LSE atomics. QEMU's "max" adds SVE and pointer authentication, which it emulates slowly.
CPU=${QEMU_CPU:-neoverse-n1}
VM_LIMIT_S=3000
SLOWDOWN=5
# Debian's interpreter has the guest's version, so it selects the same wheels and writes bytecode that the guest can use.
HOST_PYTHON=/usr/bin/python3

[ "${1:-}" != --packages ] || { echo "$PACKAGES"; exit; }
# shellcheck disable=SC2086
dpkg -s $PACKAGES >/dev/null 2>&1 || { echo "error: first run apt-get install $PACKAGES" >&2; exit 2; }
PATH=$PATH:/usr/sbin:/sbin

checkout=$(cd "$(dirname "$0")/.." && pwd)
cache=$checkout/.cache/arm
tools=$checkout/.venv/bin
version=$($HOST_PYTHON -c 'import sysconfig; print(sysconfig.get_python_version())')
# shellcheck source=scripts/vm.sh
source "$checkout/scripts/vm.sh"

digest() { sha256sum | cut -c 1-12; }
sysroot=$cache/sysroot-$(echo "$GUEST_PACKAGES $version" | digest)
dependencies=$cache/dependencies-$(cat "$checkout"/requirements/{lock,nixl}.txt - <<<"$version" | digest)
kernel=$cache/kernel-$(digest <"$checkout/scripts/arm-kernel.config")

mkdir -p "$cache"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# cached PATH COMMAND...: unless PATH exists, create it with the command, whose last argument is the path to write.
cached() (
  [ ! -e "$1" ] || exit 0
  exec 9>"$1.lock" && flock 9
  [ ! -e "$1" ] || exit 0
  rm -rf "$1.partial"
  "${@:2}" "$1.partial"
  mv "$1.partial" "$1"
)

extract_sysroot() {
  echo "arm: unpacking Debian's aarch64 packages"
  local suite mirror
  suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
  # shellcheck disable=SC2016
  mirror=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $suite" | sed -n 1p)
  [ -n "$mirror" ] || { echo "error: apt knows no Debian mirror; first run apt-get update" >&2; exit 2; }
  mmdebstrap --quiet --variant=extract --arch=arm64 --include="$GUEST_PACKAGES" "$suite" "$1" "$mirror"
  $HOST_PYTHON -m compileall -q "$1/usr/lib/python$version"
  # qemu-user looks for every absolute path under its prefix first, so the prefix has nothing but libraries.
  mkdir -p "$1/prefix/lib" "$1/prefix/usr/lib"
  ln -s ../../lib/{ld-linux-aarch64.so.1,aarch64-linux-gnu} "$1/prefix/lib"
  ln -s ../../../usr/lib/aarch64-linux-gnu "$1/prefix/usr/lib"
}

pip_install() {
  local glibc platforms
  glibc=$(getconf GNU_LIBC_VERSION)
  mapfile -t platforms < <(seq -f "--platform=manylinux_2_%g_aarch64" "${glibc##*.}" -1 17)
  "$tools/python" -m pip --python $HOST_PYTHON --disable-pip-version-check --quiet install --root-user-action=ignore \
    --no-deps --only-binary :all: "${platforms[@]}" --platform={manylinux2014,linux}_aarch64 "$@"
}

install_dependencies() {
  echo "arm: installing the aarch64 wheels of requirements/lock.txt and requirements/nixl.txt"
  # The largest tools are left out, because the guest does not run them.
  awk '/^[a-z]/ { skip = /^(babel|cmake|mkdocs.*|mypy|ninja|ruff|virtualenv)==/ } !skip' "$checkout/requirements/lock.txt" >"$scratch/lock.txt"
  pip_install --target "$1" --require-hashes -r "$scratch/lock.txt"
  pip_install --target "$1" "$(grep '^nixl' "$checkout/requirements/nixl.txt")"
}

build_kernel() {
  echo "arm: building a kernel with 64 KiB pages from Debian's source; this takes minutes, once"
  local options=$checkout/scripts/arm-kernel.config
  cd "$scratch"
  apt-get download -qq -o APT::Sandbox::User=root "$(apt-cache depends linux-source | awk '/Depends: linux-source/ { print $2 }')"
  dpkg-deb --extract linux-source-*.deb package
  mkdir linux && cd linux
  tar --extract --strip-components=1 --file ../package/usr/src/linux-source-*.tar.xz
  export ARCH=arm64 CROSS_COMPILE=aarch64-linux-gnu- MAKEFLAGS=--silent
  make tinyconfig >/dev/null
  scripts/kconfig/merge_config.sh -m .config "$options" >/dev/null
  make olddefconfig
  if grep '^CONFIG' "$options" | grep -vxFf .config; then
    echo "error: the kernel's configuration lacks the options above" >&2
    exit 1
  fi
  make --jobs="$(nproc)" Image
  cp arch/arm64/boot/Image "$1"
}

build_wheel() {
  cached "$sysroot" extract_sysroot
  echo "arm: building the wheel"
  exec 9>"$cache/wheel.lock" && flock 9
  cd "$checkout"
  PATH=$tools:$PATH PYTHONPATH=$("$tools/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))') \
    _PYTHON_HOST_PLATFORM=linux-aarch64 SETUPTOOLS_EXT_SUFFIX=.cpython-${version/./}-aarch64-linux-gnu.so \
    CXX=aarch64-linux-gnu-g++ CXXFLAGS="-idirafter $sysroot/usr/include" MAKEFLAGS='' \
    CMAKE_ARGS="-DCMAKE_SYSTEM_NAME=Linux -DCMAKE_SYSTEM_PROCESSOR=aarch64 -DPython_INCLUDE_DIR=$sysroot/usr/include/python$version" \
    SKBUILD_BUILD_DIR=$cache/build-${sysroot##*-} \
    $HOST_PYTHON -P -c 'import sys, scikit_build_core.build as backend; backend.build_wheel(sys.argv[1])' "$scratch" \
    >"$scratch/log" 2>&1 || { cat "$scratch/log"; exit 1; }
  mkdir -p "$cache/wheel"
  mv "$scratch"/*.whl "$cache/wheel"
}

# Create the directory $run with the tests and a virtual environment, which still lacks its interpreter.
install_wheel() {
  local wheel site
  cached "$sysroot" extract_sysroot
  cached "$dependencies" install_dependencies
  # shellcheck disable=SC2012
  wheel=$(ls -t "$cache"/wheel/*.whl 2>/dev/null | sed -n 1p) || { echo "error: first run $0 wheel" >&2; exit 2; }
  run=$scratch/run
  site=$run/venv/lib/python$version/site-packages
  pip_install --target "$site" "$wheel"
  cp -a "$checkout/benchmarks/src/p2pkv_benchmarks" "$site" # tests use its reference index and simulated replicas
  echo "$dependencies" >"$site/dependencies.pth"
  echo "home = $sysroot/usr/bin" >"$run/venv/pyvenv.cfg"
  mkdir "$run/venv/bin"
  cp -a "$checkout"/{tests,docs,pyproject.toml} "$run"
}

# The interpreter is a script, so that child processes are emulated too without an entry in binfmt_misc.
run_with_4k_pages() {
  install_wheel
  cat >"$run/venv/bin/python" <<END
#!/bin/sh
exec $(command -v qemu-aarch64) -cpu $CPU -L "$sysroot/prefix" -0 "\$0" "$sysroot/usr/bin/python$version" "\$@"
END
  chmod +x "$run/venv/bin/python"
  cd "$run"
  env -u PYTHONPATH TEST_SLOWDOWN=$SLOWDOWN TEST_ARM_PAGE_BYTES=4096 PATH="$run/venv/bin:$PATH" "$@"
}

# pack DIRECTORY IMAGE: write a sparse disk image. The guest imports Python modules three times as fast from it as over 9p.
pack() { mke2fs -q -t ext4 -O ^has_journal -d "$1" "$2" 16G >/dev/null; }

# The guest has the host's directories at their own paths. Its /tmp is an empty disk, which supports O_DIRECT.
run_with_64k_pages() {
  cached "$kernel" build_kernel
  install_wheel
  ln -s "$sysroot/usr/bin/python$version" "$run/venv/bin/python"
  cached "$sysroot.image" pack "$sysroot"
  cached "$dependencies.image" pack "$dependencies"
  pack "$run" "$run.image"
  mkdir "$scratch/empty" && pack "$scratch/empty" "$scratch/tmp.image"
  local root=$scratch/root number=0 devices=() drive exchange=${TEST_ARM_EXCHANGE:-}
  for drive in "$scratch/tmp.image" "$run.image" {"$sysroot","$dependencies"}.image,readonly=on; do
    devices+=(-drive "if=none,id=disk$number,format=raw,cache=unsafe,file=$drive")
    devices+=(-device "virtio-blk-device,drive=disk$number,bus=virtio-mmio-bus.$number")
    number=$((number + 1))
  done
  if [ -n "$exchange" ]; then
    devices+=(-fsdev "local,id=exchange,path=$exchange,security_model=none" -device "virtio-9p-device,fsdev=exchange,mount_tag=exchange")
  fi
  mkdir -p "$root"/{bin,etc,lib,tmp,usr/lib}
  cp "$sysroot/bin/busybox" "$root"
  ln -s "$sysroot"/lib/{ld-linux-aarch64.so.1,aarch64-linux-gnu} "$root/lib"
  ln -s "$sysroot/usr/lib/aarch64-linux-gnu" "$root/usr/lib"
  echo "127.0.0.1 localhost" >"$root/etc/hosts"
  echo "root:x:0:0::/run:/bin/sh" >"$root/etc/passwd"

  run_vm "$root" ttyAMA0 "$VM_LIMIT_S" qemu-system-aarch64 -machine virt,gic-version=3 -cpu "$CPU" -kernel "$kernel" "${devices[@]}" <<END
mount_kernel_file_systems ""
/busybox --install -s /bin
export PATH=$run/venv/bin:/bin HOME=/run LANG=C.UTF-8 TEST_SHORT=${TEST_SHORT:-}
export TEST_VM=1 TEST_SLOWDOWN=$SLOWDOWN TEST_ARM_PAGE_BYTES=65536
ln -s /proc/self/fd /dev/fd
mount -t ext4 /dev/vda /tmp && chmod 1777 /tmp
mkdir -p "$run" "$sysroot" "$dependencies" /exchange
mount -t ext4 /dev/vdb "$run"
mount -t ext4 -r /dev/vdc "$sysroot"
mount -t ext4 -r /dev/vdd "$dependencies"
[ -z "$exchange" ] || { export TEST_ARM_EXCHANGE=/exchange && mount -t 9p -o trans=virtio,msize=512000 exchange /exchange; }
echo 1 >/proc/sys/vm/nr_hugepages # before the memory is fragmented
echo 1 >/proc/sys/debug/exception-trace # so that the kernel logs where a process has crashed
hostname localhost
ip link set lo up
ulimit -l unlimited
cd $run
$(printf '%q ' "$@") </dev/null || { dmesg | grep -A 18 unhandled | tail -n 80; false; }
END
}

case ${1:-} in
  wheel) build_wheel ;;
  kernel) cached "$kernel" build_kernel ;;
  4k) run_with_4k_pages "${@:2}" ;;
  64k) run_with_64k_pages "${@:2}" ;;
  *) sed -n '2,/^set /s/^# \?//p' "$0" >&2 && exit 2 ;;
esac
