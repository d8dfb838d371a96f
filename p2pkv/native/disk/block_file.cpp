#include "block_file.hpp"

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <limits>
#include <utility>

#include "../../index/core/index_key.hpp"

namespace p2pkv::disk {

namespace {

// Call pread or pwrite until a block's pages are transferred. Returns 0 or an errno.
template <class Call, class Byte>
int transfer(Call call, int fd, Byte* memory, uint64_t block_bytes, uint64_t offset) {
    for (uint64_t done = 0, length = whole_pages(block_bytes); done < length;) {
        const ssize_t count = TEMP_FAILURE_RETRY(call(fd, memory + done, length - done, static_cast<off_t>(offset + done)));
        if (count <= 0) return count < 0 ? errno : ENODATA;
        done += static_cast<uint64_t>(count);
    }
    return 0;
}

bool is_intact(const store::Block& block) { return block.verified.load() && block.state.load() == store::State::live; }

}  // namespace

double monotonic_s() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

// Makes an operation visible to `busy_since` for its lifetime.
class BlockFile::InFlight {
  public:
    InFlight(BlockFile& file, bool writing) : mutex_(file.mutex_), began_(file.began_[writing]) {
        const std::lock_guard lock(mutex_);
        entry_ = began_.insert(began_.end(), monotonic_s());
    }
    ~InFlight() {
        const std::lock_guard lock(mutex_);
        began_.erase(entry_);
    }

  private:
    std::mutex& mutex_;
    std::list<double>& began_;
    std::list<double>::iterator entry_;
};

bool BlockFile::read(uint64_t offset, const store::Block& slot, char* arena) {
    const InFlight in_flight(*this, false);
    const int error = transfer(pread, fd_, arena + slot.offset, slot.length, offset);
    report(Operation::read, error);
    if (error != 0) {  // otherwise the block would stay announced, and never be rewritten
        if (metadata.erase(slot.space_id, slot.key())) append_to_journal(metadata.record_gone(slot.space_id, slot.key()));
        return false;
    }
    read_bytes += slot.length;
    ++read_blocks;
    return true;
}

WriteOutcome BlockFile::write(const store::Block& block, const char* arena) {
    if (!is_intact(block)) return WriteOutcome::evicted;
    const InFlight in_flight(*this, true);
    const store::BlockRef slot = reserve(block);
    if (slot == nullptr) return WriteOutcome::declined;
    if (const int error = transfer(pwrite, fd_, arena + block.offset, block.length, slot->offset)) {
        metadata.abort(*slot);
        report(Operation::write, error);
        return WriteOutcome::failed;
    }
    if (!is_intact(block)) {
        metadata.abort(*slot);
        return WriteOutcome::evicted;
    }
    metadata.commit(*slot, block.checksum, monotonic_s());
    report(Operation::write, 0);
    append_to_journal(metadata.record(*slot));
    written_bytes += whole_pages(block.length);
    ++written_blocks;
    return WriteOutcome::written;
}

store::BlockRef BlockFile::reserve(const store::Block& block) {
    if (metadata.block_bytes(block.space_id) != block.length) return nullptr;
    const std::lock_guard lock(reserve_mutex_);
    const auto move_all = [this](const store::Moves& moves) {
        for (const store::Move& each : moves) move(each);
    };
    const std::string_view key = block.key();
    return metadata.reserve_range(block.space_id, {&key, 1}, monotonic_s(), move_all).slots.blocks.front();
}

// Move a retained block, because a layout with another block size needs its extent.
void BlockFile::move(const store::Move& move) {
    const uint64_t length = move.from->length;
    char* const buffer = static_cast<char*>(std::aligned_alloc(kPageBytes, whole_pages(length)));
    int error = buffer == nullptr ? ENOMEM : transfer(pread, fd_, buffer, length, move.from->offset);
    if (error == 0) error = transfer(pwrite, fd_, buffer, length, move.to->offset);
    std::free(buffer);
    if (error != 0) {
        metadata.abort(*move.to);
        report(Operation::move, error);
    } else if (metadata.commit_move(*move.from, *move.to)) {
        append_to_journal(metadata.record(*move.to));
    }
}

// A block whose record cannot be written stays readable, but is lost on restart.
void BlockFile::append_to_journal(std::string_view record) {
    if (const int error = journal_.append(record)) report(Operation::journal, error);
}

void BlockFile::report(Operation operation, int error) {
    const std::lock_guard lock(mutex_);
    const bool after_success = std::exchange(success_reported_[operation != Operation::read], error == 0);
    if (error != 0 || !after_success) results_.push_back({operation, error});
}

std::vector<IoResult> BlockFile::take_results() {
    const std::lock_guard lock(mutex_);
    success_reported_ = {};
    return std::exchange(results_, {});
}

double BlockFile::busy_since(bool writing) const {
    const std::lock_guard lock(mutex_);
    return began_[writing].empty() ? std::numeric_limits<double>::infinity() : began_[writing].front();
}

std::vector<WriteOutcome> write_blocks(std::span<BlockFile* const> writable, std::span<BlockFile* const> all,
                                       const store::Blocks& blocks, const char* arena, double seconds) {
    std::vector<WriteOutcome> outcomes(blocks.size(), WriteOutcome::postponed);
    const double until = monotonic_s() + seconds;
    for (size_t i = 0; i < blocks.size() && !writable.empty(); ++i) {
        const store::Block& block = *blocks[i];
        const auto has_block = [&](BlockFile* file) { return file->metadata.lookup(block.space_id, block.key()) != nullptr; };
        BlockFile& file = *writable[store::mix64(index::index_key(block.space_id, block.key())) % writable.size()];
        outcomes[i] = std::ranges::any_of(all, has_block) ? WriteOutcome::declined : file.write(block, arena);
        if (outcomes[i] == WriteOutcome::failed || monotonic_s() >= until) break;
    }
    return outcomes;
}

}  // namespace p2pkv::disk
