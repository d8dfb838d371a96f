# Image with the agent and the package that engines import. Build it from the root of a checkout:
#
#   docker build -f images/Dockerfile -t REGISTRY/p2pkv:1.5.0 .
#
# That builds for this machine's architecture. Add --platform linux/amd64,linux/arm64 --push for a cluster that has both. Each
# node then pulls its own variant, so an engine's init container copies extensions that the engine can load.
#
# /opt/p2pkv/engine is the unpacked wheel, with its metadata and without any other package. It works under Python 3.12 and
# later, with glibc 2.34 or newer. A newer Debian as BASE would raise that glibc version. For engines with Python 3.11, use
# python:3.11-slim-bookworm. To pin BASE, add its digest: --build-arg BASE=python:3.14-slim-bookworm@sha256:...
# NIXL has no wheel for Python 3.15.
ARG BASE=python:3.14-slim-bookworm

# Extracts the inputs of the slow steps, so that a change to Python code compiles no C++ and installs no dependency.
FROM ${BASE} AS inputs
COPY pyproject.toml requirements/build.in requirements/lock.txt requirements/nixl.txt /requirements/
COPY p2pkv /native/p2pkv
WORKDIR /requirements
RUN find /native -type f ! -name '*.[ch]pp' -delete \
  && find /native -type d -empty -delete \
  && sed -E '/^ *(--hash|#)/d; s/ \\$//' lock.txt >constraints.txt \
  && python3 -c "import sys, tomllib; project = tomllib.load(sys.stdin.buffer)['project']; \
extras = [each for extra in sys.argv[1:] for each in project['optional-dependencies'].get(extra, ())]; \
print(*project['dependencies'], *extras, sep='\n')" tokenizers shared envoy events tracing <pyproject.toml >runtime.txt \
  && rm pyproject.toml lock.txt

FROM ${BASE} AS build
# Versions are not pinned, because Debian removes older ones from its archive.
# hadolint ignore=DL3008
RUN apt-get update \
  && apt-get install --yes --no-install-recommends ccache g++ \
  && rm -rf /var/lib/apt/lists/*
WORKDIR /src
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PATH=/opt/build/bin:$PATH
COPY --from=inputs /requirements/build.in /requirements/constraints.txt ./
RUN python3 -m venv /opt/build \
  && /opt/build/bin/pip install --constraint constraints.txt --requirement build.in
COPY third_party third_party
COPY CMakeLists.txt ./
COPY --from=inputs /native ./
RUN --mount=type=cache,target=/root/.cache/ccache \
  cmake -S . -B /native -G Ninja -DCMAKE_CXX_COMPILER_LAUNCHER=ccache -DPython_EXECUTABLE=/opt/build/bin/python \
  && cmake --build /native \
  && cmake --install /native --prefix /src --strip
COPY pyproject.toml README.md LICENSE NOTICE ./
COPY p2pkv p2pkv
RUN pip wheel --no-build-isolation --no-deps --wheel-dir /wheels \
    --config-settings wheel.cmake=false --config-settings wheel.platlib=true . \
  && python3 -m venv --without-pip /opt/p2pkv \
  && pip --python /opt/p2pkv install --no-deps /wheels/p2pkv-*.whl \
  && rm /opt/p2pkv/pyvenv.cfg /opt/p2pkv/bin/python* \
  && python3 -m zipfile --extract /wheels/p2pkv-*.whl /opt/p2pkv/engine

FROM ${BASE}
# The RDMA libraries are for NIXL. socat relays KV events in engine pods (examples/kubernetes/vllm-llm-d-relay.yaml).
# hadolint ignore=DL3008
RUN apt-get update \
  && apt-get install --yes --no-install-recommends ibverbs-providers libibverbs1 librdmacm1 socat \
  && rm -rf /var/lib/apt/lists/*
COPY --from=inputs /requirements /opt/requirements
# nixl_ep (expert-parallel kernels) is unused and a third of NIXL's size.
RUN export PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_CONSTRAINT=/opt/requirements/constraints.txt \
  && python3 -m venv --without-pip /opt/p2pkv \
  && pip --python /opt/p2pkv install --requirement /opt/requirements/runtime.txt \
  && pip --python /opt/p2pkv install --no-deps --requirement /opt/requirements/nixl.txt \
  && rm -r /opt/p2pkv/lib/python3*/site-packages/nixl_ep_cu12
COPY --from=build /opt/p2pkv /opt/p2pkv
ENV PATH=/opt/p2pkv/bin:$PATH PYTHONUNBUFFERED=1
USER 7841:7841
ENTRYPOINT ["p2pkv"]
CMD ["agent"]
