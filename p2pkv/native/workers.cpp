#include "workers.hpp"

#include <algorithm>

#include "block.hpp"

namespace p2pkv {
namespace {
constexpr size_t kChunkBytes = 256 << 10;  // hashed and copied while still in L2

bool run_item(Work work, const WorkItem& item, CopyDeadline deadline, Digest* digest) {
    switch (work) {
        case Work::copy: return guarded_copy(item.dst, item.src, item.length, deadline);
        case Work::copy_hash: return guarded_copy_hash(item.dst, item.src, item.length, deadline, digest);
        case Work::hash: return guarded_hash(item.src, item.length, digest);
        case Work::verify: break;
    }
    return false;
}

}  // namespace

Workers::Workers(unsigned threads) {
    for (unsigned i = 0; i < threads; ++i) threads_.emplace_back([this] { run(); });
}

Workers::~Workers() { stop(); }

void Workers::stop() {
    {
        std::lock_guard lock(mutex_);
        stopping_ = true;
    }
    wake_.notify_all();
    for (auto& thread : threads_)
        if (thread.joinable()) thread.join();
}

void Workers::submit(uint64_t id, Work work, std::vector<WorkItem> items, CopyDeadline deadline) {
    auto job = std::make_shared<Job>();
    job->result.job = id;
    job->work = work;
    job->deadline = deadline;
    job->count = items.size();
    job->result.digests.assign(items.size(), Digest{});
    job->items = std::move(items);
    enqueue(std::move(job));
}

void Workers::verify(uint64_t id, store::Store& store, std::vector<Destination> blocks, std::vector<Digest> expected) {
    auto job = std::make_shared<Job>();
    job->result.job = id;
    job->work = Work::verify;
    job->store = &store;
    job->count = blocks.size();
    job->result.statuses.assign(blocks.size(), kMiss);
    job->blocks = std::move(blocks);
    job->expected = std::move(expected);
    enqueue(std::move(job));
}

void Workers::enqueue(std::shared_ptr<Job> job) {
    const size_t count = job->count;
    job->result.ok.assign(count, 0);
    if (count == 0) {
        completions_.push(std::move(job->result));
        return;
    }
    {
        std::lock_guard lock(mutex_);
        jobs_.push_back(std::move(job));
    }
    wake_.notify_one();  // that thread wakes the others, because each wakeup costs the caller microseconds
}

// Needs no lock, because each item writes to its own elements of the result.
void Workers::run_one(Job& job, size_t index) {
    if (job.work != Work::verify) {
        job.result.ok[index] = run_item(job.work, job.items[index], job.deadline, &job.result.digests[index]) ? 1 : 0;
        return;
    }
    Destination& destination = job.blocks[index];
    BlockVerifier verifier;
    while (verifier.got() < destination.block->length) verifier.take(destination, std::min(kChunkBytes, destination.block->length - verifier.got()));
    const unsigned char status = verifier.finish(*job.store, destination, job.expected[index]);
    job.result.statuses[index] = status;
    job.result.ok[index] = status == kOk && destination.place != nullptr && destination.placed;
}

void Workers::run() {
    std::unique_lock lock(mutex_);
    while (true) {
        wake_.wait(lock, [this] { return stopping_ || !jobs_.empty(); });
        if (stopping_) return;
        // Serve jobs round-robin, a chunk of small items or one large item at a time, so that a small job does not wait for a large one.
        const std::shared_ptr<Job> job = jobs_.front();
        const size_t first = job->next;
        for (size_t bytes = 0; bytes < kChunkBytes && job->next < job->count; ++job->next)
            bytes += job->work == Work::verify ? job->blocks[job->next].block->length : job->items[job->next].length;
        const size_t end = job->next;
        if (job->next == job->count) {
            jobs_.pop_front();
        } else {
            jobs_.splice(jobs_.end(), jobs_, jobs_.begin());
        }
        const bool more = !jobs_.empty();
        lock.unlock();
        for (int i = 0; more && i < 2; ++i) wake_.notify_one();  // doubles the number of running threads
        for (size_t index = first; index < end; ++index) run_one(*job, index);
        lock.lock();
        job->finished += end - first;
        if (job->finished == job->count) completions_.push(std::move(job->result));
    }
}

}  // namespace p2pkv
