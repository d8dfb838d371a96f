#include "write_queue.hpp"

#include <algorithm>
#include <stdexcept>

namespace p2pkv::disk {

namespace {

// The number of blocks that a sweep visits in a list, which takes about 0.1 ms.
constexpr size_t kStepBlocks = 4096;

}  // namespace

void WriteQueue::add(const store::Blocks& blocks, Priority priority) {
    for (const store::BlockRef& block : blocks) {
        if (block == nullptr) continue;
        const auto entry = track(block, priority);
        const bool was_attempted = entry->stage == Stage::failed || entry->stage == Stage::written;
        if (was_attempted || (entry->stage == Stage::queued && priority < entry->priority)) {
            move(entry, Stage::queued, priority);
        } else {
            entry->priority = std::min(entry->priority, priority);
        }
    }
}

store::Blocks WriteQueue::candidates(Priority priority, size_t most, bool newest) {
    Entries& list = list_of(Stage::queued, priority);
    while (!list.empty() && erase_if_evicted(list.begin())) continue;
    store::Blocks blocks;
    auto border = newest ? list.end() : list.begin();
    while (blocks.size() < std::min(most, list.size())) {
        const auto entry = newest ? std::prev(border) : border++;
        if (erase_if_evicted(entry)) continue;
        if (!blocks.empty() && entry->block->space_id != blocks.front()->space_id) break;
        blocks.push_back(entry->block);
        if (newest) border = entry;
    }
    return blocks;
}

void WriteQueue::schedule(const store::Blocks& blocks, Priority priority) {
    for (const store::BlockRef& block : blocks) {
        if (block == nullptr) continue;
        const auto entry = track(block, priority);
        const bool is_waiting = entry->stage == Stage::queued || entry->stage == Stage::failed;
        if (is_waiting) move(entry, Stage::scheduled, std::min(entry->priority, priority));
    }
}

void WriteQueue::unschedule() {
    while (!scheduled_.empty()) move(std::prev(scheduled_.end()), Stage::queued, scheduled_.back().priority, true);
}

void WriteQueue::dismiss(const store::Blocks& blocks, bool is_loss) {
    for (const store::BlockRef& block : blocks) {
        const auto found = entries_.find(block.get());
        if (found == entries_.end()) continue;
        const auto entry = found->second;
        if (entry->stage != Stage::queued || entry->priority == Priority::required) continue;
        if (is_loss) {
            move(entry, Stage::failed, entry->priority);
        } else {
            erase(entry, false);
        }
    }
}

void WriteQueue::cancel(const store::Blocks& blocks) {
    for (const store::BlockRef& block : blocks)
        if (const auto found = entries_.find(block.get()); found != entries_.end()) erase(found->second, false);
}

void WriteQueue::clear() {
    unschedule();
    for (Entries& list : queued_)
        while (!list.empty()) erase(list.begin(), false);
    while (!attempted_.empty()) erase(attempted_.begin(), false);
}

const store::Block* WriteQueue::front() { return next_list().empty() ? nullptr : next_list().front().block.get(); }

store::Blocks WriteQueue::take(size_t most) {
    store::Blocks blocks;
    while (blocks.size() < most) {
        const store::Block* next = front();
        if (next == nullptr || (!blocks.empty() && next->space_id != blocks.front()->space_id)) break;
        const auto entry = next_list().begin();
        blocks.push_back(entry->block);
        move(entry, Stage::writing, entry->priority);
    }
    return blocks;
}

void WriteQueue::finish(const store::Blocks& blocks, std::string_view follow_ups) {
    if (follow_ups.size() != blocks.size()) throw std::invalid_argument("each block needs one follow-up");
    for (size_t i = blocks.size(); i-- != 0;) {  // backwards, so that retried blocks keep their order
        const auto found = entries_.find(blocks[i].get());
        if (found == entries_.end()) continue;  // cancelled meanwhile
        const auto entry = found->second;
        switch (static_cast<FollowUp>(follow_ups[i])) {
            case FollowUp::retry_now: move(entry, Stage::scheduled, entry->priority, true); break;
            case FollowUp::retry_if_offered: move(entry, Stage::failed, entry->priority); break;
            case FollowUp::remember: move(entry, Stage::written, entry->priority); break;
            case FollowUp::never_again: move(entry, Stage::settled, entry->priority); break;
            case FollowUp::lost: erase(entry, true); break;
            case FollowUp::forget: erase(entry, false); break;
        }
    }
}

void WriteQueue::sweep() {
    // The fronts are evicted first. The whole queue is scanned only when it has doubled.
    const bool doubled = size() > 2 * queued_swept_ + kStepBlocks;
    for (Entries& list : queued_) {
        size_t left = doubled ? list.size() : kStepBlocks;
        for (auto entry = list.begin(); entry != list.end() && left != 0; --left) erase_if_evicted(entry++);
    }
    queued_swept_ = doubled ? size() : std::min(queued_swept_, size());

    // A round-robin scan of twice as many entries as were added keeps up with their growth.
    const size_t added = attempted_.size() - std::min(attempted_.size(), attempted_swept_);
    for (size_t left = std::min(attempted_.size(), kStepBlocks + 2 * added); left != 0; --left)
        if (!erase_if_evicted(attempted_.begin())) attempted_.splice(attempted_.end(), attempted_, attempted_.begin());
    attempted_swept_ = attempted_.size();
}

WriteQueue::Entries& WriteQueue::list_of(Stage stage, Priority priority) {
    switch (stage) {
        case Stage::queued: return queued_[static_cast<size_t>(priority)];
        case Stage::scheduled: return scheduled_;
        case Stage::writing: return writing_;
        default: return attempted_;
    }
}

// Return a block's entry. A new one is queued.
WriteQueue::Entries::iterator WriteQueue::track(const store::BlockRef& block, Priority priority) {
    Entries& list = list_of(Stage::queued, priority);
    const auto [found, is_new] = entries_.try_emplace(block.get());
    if (is_new) found->second = list.insert(list.end(), {block, Stage::queued, priority});
    return found->second;
}

void WriteQueue::move(Entries::iterator entry, Stage stage, Priority priority, bool to_front) {
    Entries& to = list_of(stage, priority);
    to.splice(to_front ? to.begin() : to.end(), list_of(entry->stage, entry->priority), entry);
    entry->stage = stage;
    entry->priority = priority;
}

void WriteQueue::erase(Entries::iterator entry, bool lost) {
    if (lost) lost_[{entry->block->space_id, entry->priority}].blocks.push_back(entry->block);
    entries_.erase(entry->block.get());
    list_of(entry->stage, entry->priority).erase(entry);
}

bool WriteQueue::erase_if_evicted(Entries::iterator entry) {
    if (entry->block->state.load(std::memory_order_relaxed) == store::State::live) return false;
    erase(entry, entry->stage != Stage::settled && entry->stage != Stage::written);
    return true;
}

}  // namespace p2pkv::disk
