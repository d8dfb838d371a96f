import mmap, os, sys, threading, time, statistics as st, select
import numpy as np, torch
from p2pkv.connectors import cuda_driver
from p2pkv.connectors.pages import copiers as C
from p2pkv.connectors.pages.cuda import Cuda
from p2pkv.connectors.pages.device import PageCopy
from p2pkv.wire.pages import PagePart
from p2pkv import _native
K = 1024; INF = 1 << 60
SIZE = 512 << 20; HOST = 8 * SIZE
t0 = time.time()
def say(*a): print(f"[{time.time()-t0:4.0f}]", *a, flush=True)
gpu = Cuda(0); t = time.time(); gpu.start(); say("start", round(time.time() - t, 2), "kernel", C.copiers_of(0).has_kernel, "host ptr", C.has_attribute(0, 91), C.has_attribute(0, 113))
fd = os.memfd_create("x"); os.ftruncate(fd, HOST); mem = mmap.mmap(fd, HOST); host = np.frombuffer(mem, np.uint8); host[:] = 1
base = host.ctypes.data
pool = torch.empty(2 * SIZE, dtype=torch.uint8, device="cuda")
kernel = cuda_driver.load_kernel(C._KERNEL_SOURCE, "p2pkv_copy_ranges", 0)
DEFAULTS = {k: getattr(C, k) for k in "BATCH_BYTES BATCHES_IN_FLIGHT STREAMS DIRECT_BYTES_MIN BUFFERED_BYTES_MIN THREAD_BLOCKS LOAD_ORDER BLOCKING".split()}
def make(**kw):
    vars(C).update(DEFAULTS | kw); c = C.Copiers(0, kernel); vars(C).update(DEFAULTS); return c
rng = np.random.default_rng(0)
def shape(layers, size, tp=1, scattered=False, some=None):
    block = layers * size * tp
    used = some or range(layers)
    count = max(1, min(SIZE // (len(used) * size), HOST // block))
    parts = [PagePart(l * tp * size, size, pool.data_ptr() + n * 2 * count * size, size) for n, l in enumerate(used)]
    slots = np.arange(count)
    if scattered: count //= 2; slots = rng.permutation(HOST // block)[:count]
    return PageCopy.load(parts, rng.permutation(2 * count)[:count], base, slots * block), count * len(used) * size
SHAPES = {"18x2K": shape(18, 2*K), "18x2K-scat": shape(18, 2*K, scattered=True), "80x8K": shape(80, 8*K), "80x8K-tp8": shape(80, 8*K, 8),
  "36x2K-tp4-scat": shape(36, 2*K, 4, True), "80x32K-tp8": shape(80, 32*K, 8), "32x64K": shape(32, 64*K), "32x128K": shape(32,128*K), "32x256K": shape(32, 256*K),
  "sgl-2K": shape(64, 2*K, some=[3, 35]), "sgl-2K-scat": shape(64, 2*K, scattered=True, some=[3, 35])}
def rate(c, name, is_load, where, seconds=0.03):
    copy, n = SHAPES[name]; copy = copy._replace(is_load=is_load); began = time.perf_counter(); done = 0
    while True:
        c.copy(copy, where); done += n
        took = time.perf_counter() - began
        if took > seconds: return done / took / 1e9
default = make()
for name in "80x8K", "80x8K-tp8", "32x256K":
    say("pageable", name, *(f"{rate(default, name, d, C.PAGEABLE):.1f}" for d in (True, False)))
t = time.time(); reg = gpu.pin(base, HOST); assert reg.wait(60); say("registered GB/s", round(HOST / (time.time() - t) / 1e9, 1))
where = gpu._host_memory(base)
METHODS = {"dma": make(DIRECT_BYTES_MIN=0), "dma-any": make(DIRECT_BYTES_MIN=0, LOAD_ORDER=3), "buffer": make(DIRECT_BYTES_MIN=INF, BUFFERED_BYTES_MIN=0),
  "kernel": make(DIRECT_BYTES_MIN=INF, BUFFERED_BYTES_MIN=INF), "kernel8": make(DIRECT_BYTES_MIN=INF, BUFFERED_BYTES_MIN=INF, THREAD_BLOCKS=8)}
say("IDLE load/save")
for name in SHAPES:
    say(f"{name:15}", *(f"{m}={rate(c, name, True, where):.0f}/{rate(c, name, False, where):.0f}" for m, c in METHODS.items()))
B = dict(DIRECT_BYTES_MIN=INF, BUFFERED_BYTES_MIN=0)
TUNES = {"default": {}, "spin": dict(BLOCKING=0), "3x8": dict(BATCHES_IN_FLIGHT=3, STREAMS=3), "4x8s4": dict(STREAMS=4), "4x8s1": dict(STREAMS=1), "4x4": dict(BATCH_BYTES=4 << 20), "2x16": dict(BATCH_BYTES=16 << 20, BATCHES_IN_FLIGHT=2),
  "4x16": dict(BATCH_BYTES=16 << 20), "4x32": dict(BATCH_BYTES=32 << 20), "b8": dict(THREAD_BLOCKS=8), "b128": dict(THREAD_BLOCKS=128), "any": dict(LOAD_ORDER=3)}
tuned = {}
for label, kw in TUNES.items():
    c = tuned[label] = make(**B | kw); d = make(DIRECT_BYTES_MIN=0, **kw)
    cpu = time.thread_time(); w = time.perf_counter(); r = rate(c, "80x8K", True, where, 0.05); share = (time.thread_time() - cpu) / (time.perf_counter() - w)
    say(f"tune {label:8} cpu={share:.2f}", *(f"{n}={rate(c, n, True, where):.1f}/{rate(c, n, False, where):.1f}" for n in ("18x2K", "80x8K", "80x8K-tp8")), f"dma256={rate(d, '32x256K', True, where):.1f}/{rate(d, '32x256K', False, where):.1f}")
for n in 1, 4, 6, 8:
    w = _native.Workers(n)
    t = time.perf_counter(); w.submit_blocks(1, 2, b"", np.arange(0, HOST, 2 << 20).data, 2 << 20, 0, base, -1.0); select.select([w.fd], [], []); say("hash threads", n, round(HOST / (time.perf_counter() - t) / 1e9, 1)); w.stop()
ws = [torch.randn(14336, 4096, device="cuda", dtype=torch.bfloat16) for _ in range(16)]
x = torch.randn(16, 4096, device="cuda", dtype=torch.bfloat16); xh = torch.zeros(16, 4096, dtype=torch.bfloat16).pin_memory()
def layers():
    y = x
    for i in range(64): y = torch.nn.functional.silu(y @ ws[i % 16].T) @ ws[(i + 7) % 16] * 0.001
    return y
layers(); torch.cuda.synchronize(); graph = torch.cuda.CUDAGraph()
with torch.cuda.graph(graph): out = layers()
def decode(): x.copy_(xh, non_blocking=True); graph.replay(); xh.copy_(out, non_blocking=True); torch.cuda.current_stream().synchronize()
big = torch.randn(8192, 4096, device="cuda", dtype=torch.bfloat16)
q = torch.randn(1, 32, 8192, 128, device="cuda", dtype=torch.bfloat16); kv = torch.randn(1, 32, 32768, 128, device="cuda", dtype=torch.bfloat16)
def prefill(context):
    def step():
        for i in range(2):
            torch.nn.functional.scaled_dot_product_attention(q, kv[:, :, :context], kv[:, :, :context]); torch.nn.functional.silu(big @ ws[i].T) @ ws[i + 2]
        torch.cuda.current_stream().synchronize()
    return step
for label, step, seconds in ("decode", decode, 0.08), ("prefill-4k", prefill(4096), 0.1), ("prefill-32k", prefill(32768), 0.12):
    times = []; stop = False
    def loop():
        while not stop:
            t = time.perf_counter(); step(); times.append(time.perf_counter() - t)
    step(); thread = threading.Thread(target=loop); thread.start(); time.sleep(0.2); times.clear(); time.sleep(0.3); alone = st.mean(times)
    say(f"BESIDE {label}: step {alone*1e3:.2f} ms; load/save GB/s (slowdown %)")
    def beside(c, name, d):
        times.clear(); r = rate(c, name, d, where, seconds); return f"{r:.0f}({100*(st.mean(times or [alone*9])/alone-1):+.0f})"
    for name in "80x8K", "80x8K-tp8", "80x32K-tp8", "32x64K", "32x256K":
        say(f"{name:11}", *(f"{m}={beside(c, name, True)}/{beside(c, name, False)}" for m, c in METHODS.items() if not (m == "dma-any" and "8K" in name)))
    say("tunes 80x8K", *(f"{m}={beside(c, '80x8K', True)}" for m, c in tuned.items()))
    stop = True; thread.join()
os._exit(0)
