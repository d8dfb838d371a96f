#include "write_queue.hpp"

#include <algorithm>
#include <stdexcept>

namespace p2pkv::disk {

namespace {

// The number of blocks that a sweep or a rotation visits, which takes about 0.1 ms.
constexpr size_t kStepBlocks = 4096;

}  // namespace

void WriteQueue::add(const store::Blocks& blocks) {
    for (const store::BlockRef& block : blocks) {
        if (block == nullptr) continue;
        const auto [found, is_new] = entries_.try_emplace(block.get());
        if (is_new) {
            found->second = queued_.insert(queued_.end(), {block, Stage::queued});
        } else if (found->second->stage == Stage::failed) {
            move(found->second, Stage::queued);
        }
    }
}

void WriteQueue::cancel(const store::Blocks& blocks) {
    for (const store::BlockRef& block : blocks)
        if (const auto found = entries_.find(block.get()); found != entries_.end()) erase(found->second, false);
}

void WriteQueue::clear() {
    for (Entries* list : {&queued_, &attempted_})
        while (!list->empty()) erase(list->begin(), false);
}

const store::Block* WriteQueue::front() {
    while (!queued_.empty())
        if (!erase_if_evicted(queued_.begin())) return queued_.front().block.get();
    return nullptr;
}

store::Blocks WriteQueue::take(size_t most) {
    store::Blocks blocks;
    while (blocks.size() < most) {
        const store::Block* next = front();
        if (next == nullptr || (!blocks.empty() && next->space_id != blocks.front()->space_id)) break;
        blocks.push_back(queued_.front().block);
        move(queued_.begin(), Stage::writing);
    }
    return blocks;
}

void WriteQueue::finish(const store::Blocks& blocks, std::string_view follow_ups) {
    if (follow_ups.size() != blocks.size()) throw std::invalid_argument("each block needs one follow-up");
    for (size_t i = blocks.size(); i-- != 0;) {  // backwards, so that retried blocks keep their order
        const auto found = entries_.find(blocks[i].get());
        if (found == entries_.end()) continue;  // cancelled meanwhile
        switch (static_cast<FollowUp>(follow_ups[i])) {
            case FollowUp::retry_now: move(found->second, Stage::queued, true); break;
            case FollowUp::retry_if_offered: move(found->second, Stage::failed); break;
            case FollowUp::never_again: move(found->second, Stage::settled); break;
            case FollowUp::lost: erase(found->second, true); break;
            case FollowUp::forget: erase(found->second, false); break;
        }
    }
}

void WriteQueue::rotate() {
    for (size_t left = std::min(kStepBlocks, queued_.size() / 2); left != 0; --left) move(queued_.begin(), Stage::queued);
}

void WriteQueue::sweep() {
    // The front is evicted first. The whole queue is scanned only when it has doubled.
    const bool doubled = queued_.size() > 2 * queued_swept_ + kStepBlocks;
    size_t left = doubled ? queued_.size() : kStepBlocks;
    for (auto entry = queued_.begin(); entry != queued_.end() && left != 0; --left) erase_if_evicted(entry++);
    queued_swept_ = doubled ? queued_.size() : std::min(queued_swept_, queued_.size());

    // A round-robin scan of twice as many entries as were added keeps up with their growth.
    const size_t added = attempted_.size() - std::min(attempted_.size(), attempted_swept_);
    for (left = std::min(attempted_.size(), kStepBlocks + 2 * added); left != 0; --left)
        if (!erase_if_evicted(attempted_.begin())) move(attempted_.begin(), attempted_.front().stage);
    attempted_swept_ = attempted_.size();
}

std::vector<store::BlockRange> WriteQueue::take_lost() {
    std::vector<store::BlockRange> out;
    for (auto& [space, blocks] : lost_) out.push_back(std::move(blocks));
    lost_.clear();
    return out;
}

void WriteQueue::move(Entries::iterator entry, Stage stage, bool to_front) {
    Entries& to = list_of(stage);
    to.splice(to_front ? to.begin() : to.end(), list_of(entry->stage), entry);
    entry->stage = stage;
}

void WriteQueue::erase(Entries::iterator entry, bool lost) {
    if (lost) lost_[entry->block->space_id].blocks.push_back(entry->block);
    entries_.erase(entry->block.get());
    list_of(entry->stage).erase(entry);
}

bool WriteQueue::erase_if_evicted(Entries::iterator entry) {
    if (entry->block->state.load(std::memory_order_relaxed) == store::State::live) return false;
    erase(entry, entry->stage != Stage::settled);
    return true;
}

}  // namespace p2pkv::disk
