// The LRU order of the live blocks of one slot size. It selects victims but never frees them.
//
// A leased block found at the cold end is being read, so it moves to the hot end. A long lease on many cold blocks is
// therefore scanned once per pass through the list, not once per eviction.
//
// Blocks close to eviction are marked cold. `cool` reports each block when it turns cold, which gives the caller time to
// demote it. A use clears the mark, and the block can turn cold again.
//
// An eviction policy can `choose` blocks. They are evicted first, in the order chosen and regardless of later uses, unless
// they are spared or found to be leased.
//
// A block is unneeded while it has a reason (block.hpp), or while its namespace is retired. Such blocks wait in a queue of
// their own, never turn cold, and are evicted before all others, except for the newest few: the other workers of a replica
// may be about to read those.
//
// A protected block is deferred when its turn comes. It waits in a third queue, which `victim` and `search` do not scan, until
// it is used or spared. Eviction therefore stays O(1) amortized even if every block is protected.
//
// Returned blocks, which only a disk has, form two segments at the hot end, each with an LRU order of its own: first the
// tentative ones, then the confirmed ones. `victim` does not enter them. The store compares the segments' victims (returned.cpp).
#pragma once
#include <algorithm>
#include <vector>

#include "list.hpp"
#include "slot_table.hpp"

namespace p2pkv::store {

// The parts of an LRU list, from its cold end.
enum class Segment : uint8_t { other, tentative, confirmed };

class Lru {
  public:
    // If `evict` is false, no victim is ever offered, so a full store returns no_space. The order is still maintained.
    explicit Lru(bool evict) : evict_(evict) {}

    // Record all later changes of the order in a slot table, unless it is null.
    void record_in(SlotTable* table) { table_ = table; }

    void insert(Block& block) {
        const Segment segment = segment_of(block);
        Block* following = segment == Segment::other ? first_returned_ : segment == Segment::tentative ? first_confirmed_ : nullptr;
        if (following == nullptr) {
            order_.push_back(block);
        } else {
            order_.insert_after(order_.before(*following), block);
        }
        if (segment != Segment::other && first_returned_ == following) first_returned_ = &block;
        if (segment == Segment::confirmed && first_confirmed_ == nullptr) first_confirmed_ = &block;
        count(block, 1);
        note_queued(block, Queue::lru);
        ++moves_;
    }
    // The number of times that a block has entered the hot end.
    uint64_t moves() const { return moves_; }
    // Move a block to be evicted directly before another, which must not be cold, chosen, unneeded or deferred.
    // Both must be in the same segment.
    void move_behind(Block& block, Block& hotter) {
        remove(block);
        order_.insert_after(order_.before(hotter), block);
        count(block, 1);
        if (first_returned_ == &hotter) first_returned_ = &block;
        if (first_confirmed_ == &hotter) first_confirmed_ = &block;
        if (table_ != nullptr) table_->note_behind(block, hotter);
    }
    // Give a block's copy the same place and marks. The caller must then remove the block.
    void insert_copy(Block& block, Block& copy) {
        if (block.deferred) return insert(copy);  // its protection is looked up again
        (block.unneeded ? unneeded_ : order_).insert_after(&block, copy);
        copy.unneeded = block.unneeded;
        copy.reasons = block.reasons;
        copy.chosen = block.chosen;
        copy.ahead = block.ahead;
        copy.waived = block.waived;
        copy.cold = block.cold;
        chosen_ += copy.chosen;
        ahead_ += copy.ahead;
        cold_ += copy.cold;
        count(copy, 1);
        if (last_chosen_ == &block) last_chosen_ = &copy;
        if (last_cold_ == &block) last_cold_ = &copy;
        if (table_ != nullptr) table_->note_replaced(block, copy);
    }
    // Insert a block as the next victim, without marking it cold. Only allowed while no block is cold or chosen.
    void insert_coldest(Block& block) { order_.push_front(block); }
    void access(Block& block) {
        if (!block.chosen && !block.unneeded) return move_to_hot_end(block);
        if (table_ != nullptr) table_->note_use(block);
    }
    void spare(Block& block) { move_to_hot_end(block); }
    void remove(Block& block) {
        clear_marks(block);
        if (first_returned_ == &block) first_returned_ = order_.after(block);
        if (first_confirmed_ == &block) first_confirmed_ = order_.after(block);
        count(block, -1);
        (block.unneeded ? unneeded_ : block.deferred ? deferred_ : order_).erase(block);
        block.unneeded = block.deferred = false;
        block.reasons = 0;
    }
    void set_returned(Block& block, bool tentative) {
        remove(block);
        block.returned = true;
        block.tentative = tentative;
        insert(block);
    }
    static Segment segment_of(const Block& block) {
        if (!block.returned || block.unneeded || block.deferred) return Segment::other;
        return block.tentative ? Segment::tentative : Segment::confirmed;
    }
    size_t returned() const { return returned_; }
    // Return the number of blocks in a segment of returned blocks and in those after it.
    size_t count_from(Segment segment) const { return segment == Segment::confirmed ? confirmed_ : returned_; }
    // Return the coldest block of a segment of returned blocks, or null.
    Block* first_of(Segment segment) const {
        if (segment == Segment::confirmed) return first_confirmed_;
        return returned_ == confirmed_ ? nullptr : first_returned_;
    }
    // Return the first of such a segment's `most` coldest blocks that is not held, or null.
    template <class Held>
    Block* returned_victim(Segment segment, Held&& held, size_t most) {
        for (size_t n = std::min(most, segment == Segment::confirmed ? confirmed_ : returned_ - confirmed_); n != 0; --n) {
            Block* block = first_of(segment);
            if (!held(*block)) return block;
            move_to_hot_end(*block);
        }
        return nullptr;
    }
    void defer(Block& block) {
        remove(block);
        block.deferred = true;
        deferred_.push_back(block);
        note_queued(block, Queue::lru);
    }
    Block* first_deferred() const { return deferred_.front(); }
    // Move a block to the end of the unneeded ones, and replace its reasons. A retired block needs none.
    void set_unneeded(Block& block, uint8_t reasons) {
        remove(block);
        block.unneeded = true;
        block.reasons = reasons;
        unneeded_.push_back(block);
        note_unneeded(block);
    }
    // Remove some of an unneeded block's reasons. It keeps its place while it has others.
    void remove_reasons(Block& block, uint8_t reasons, bool is_retired) {
        if ((block.reasons & reasons) == 0) return;
        block.reasons &= static_cast<uint8_t>(~reasons);
        if (block.reasons == 0 && !is_retired) return move_to_hot_end(block);
        note_unneeded(block);
    }
    // Call `visit` on each unneeded block, oldest first. It may take that block out of the queue.
    template <class Visit>
    void each_unneeded(Visit&& visit) {
        for (Block* next = unneeded_.front(); next != nullptr;) {
            Block& block = *next;
            next = unneeded_.after(block);
            visit(block);
        }
    }
    size_t unneeded() const { return unneeded_.size(); }
    // The number of unneeded blocks that are evicted before the chosen ones.
    size_t unneeded_surplus() const { return unneeded_.size() - std::min(unneeded_.size(), size() / kUnneededKeptOneIn); }
    // Queue a block to be evicted first: after the other chosen ones, or `ahead` of them.
    // Returns true if that made it cold, which `cool` will not report.
    bool choose(Block& block, bool ahead = false) {
        if ((block.chosen && !ahead) || block.unneeded) return false;
        const bool was_cold = block.cold;
        remove(block);
        order_.insert_after(ahead ? nullptr : last_chosen_, block);
        note_queued(block, Queue::chosen);
        block.chosen = true;
        block.ahead = ahead;
        ++chosen_;
        ahead_ += ahead;
        if (!ahead || last_chosen_ == nullptr) last_chosen_ = &block;
        const Block* after = order_.after(block);
        if (after == nullptr || !after->cold) return false;
        block.cold = true;
        ++cold_;
        return !was_cold;
    }
    size_t chosen() const { return chosen_; }
    size_t chosen_ahead() const { return ahead_; }
    // The next victim after all chosen blocks, or null.
    Block* first_not_chosen() const { return last_chosen_ == nullptr ? order_.front() : order_.after(*last_chosen_); }
    // Mark blocks cold, in eviction order, until `wanted` are, and call `show` on each. Does nothing if eviction is off.
    template <class Show>
    void cool(size_t wanted, Show&& show) {
        while (evict_ && cold_ < wanted) {
            Block* next = last_cold_ == nullptr ? order_.front() : order_.after(*last_cold_);
            if (next == nullptr) return;
            next->cold = true;
            ++cold_;
            last_cold_ = next;
            show(*next);
        }
    }
    // Return the first block in eviction order that is not held, or null. `held` may defer a needed block.
    template <class Held>
    Block* victim(Held&& held) {
        if (evict_ && (unneeded_surplus() != 0 || chosen_ == 0)) {
            // A full scan that finds nothing is paid for by the short ones after it.
            const bool full = short_scans_ == 0;
            short_scans_ -= !full;
            if (Block* block = unneeded_victim(held, full ? unneeded_.size() : kUnneededTried)) return block;
            if (full) short_scans_ = unneeded_.size() / kUnneededTried;
        }
        for (size_t n = evict_ ? order_.size() - returned_ : 0; n != 0; --n) {
            Block* block = order_.front();
            if (!held(*block)) return block;
            if (!block->deferred) move_to_hot_end(*block);
        }
        return evict_ ? unneeded_victim(held, unneeded_.size()) : nullptr;
    }
    // Call `wanted` on up to `most` victims in eviction order, until it returns true. Starts at `first`, if given.
    template <class Held, class Wanted>
    void search(size_t most, Held&& held, Wanted&& wanted, Block* first = nullptr) {
        std::vector<Block*> in_use;
        for (Block* block = either(first, coldest()); block != nullptr && !block->deferred && most != 0; block = hotter(*block)) {
            if (held(*block)) {
                if (!block->unneeded) in_use.push_back(block);
            } else {
                --most;
                if (wanted(*block)) break;
            }
        }
        for (Block* block : in_use) move_to_hot_end(*block);
    }
    // Iterate in eviction order, or in reverse. All return null at the end.
    Block* coldest() const { return either(unneeded_.front(), either(order_.front(), deferred_.front())); }
    Block* hotter(const Block& block) const {
        if (Block* next = order_.after(block); next != nullptr || block.deferred) return next;
        return either(block.unneeded ? order_.front() : nullptr, deferred_.front());
    }
    Block* hottest() const { return either(deferred_.back(), either(order_.back(), unneeded_.back())); }
    Block* colder(const Block& block) const {
        if (Block* next = order_.before(block); next != nullptr || block.unneeded) return next;
        return either(block.deferred ? order_.back() : nullptr, unneeded_.back());
    }
    size_t size() const { return order_.size() + unneeded_.size() + deferred_.size(); }
    // Whether the chosen blocks and the cold blocks each form a prefix of the list, and the returned blocks a suffix.
    // O(size). For tests.
    bool in_order() const {
        size_t chosen = 0, ahead = 0, cold = 0, at = 0;
        for (const Block* block = order_.front(); block != nullptr; block = order_.after(*block), ++at) {
            if (block->unneeded || block->reasons != 0 || block->deferred || (block->chosen && chosen++ != at)) return false;
            if (block->ahead && ahead++ != at) return false;
            if (block->cold && cold++ != at) return false;
            if (block->returned != (at + returned_ >= order_.size())) return false;
            if ((block == first_returned_) != (at + returned_ == order_.size())) return false;
            if ((segment_of(*block) == Segment::confirmed) != (at + confirmed_ >= order_.size())) return false;
            if ((block == first_confirmed_) != (at + confirmed_ == order_.size())) return false;
        }
        return chosen == chosen_ && ahead == ahead_ && cold == cold_;
    }

  private:
    static constexpr size_t kUnneededKeptOneIn = 256;
    static constexpr size_t kUnneededTried = 64;  // keeps eviction O(1) while a long prompt is leased

    static Block* either(Block* first, Block* second) { return first != nullptr ? first : second; }
    template <class Held>
    Block* unneeded_victim(Held& held, size_t most) {
        for (size_t n = std::min(most, unneeded_.size()); n != 0; --n) {
            Block* block = unneeded_.front();
            if (!held(*block)) return block;
            unneeded_.move_to_back(*block);
            note_unneeded(*block);
        }
        return nullptr;
    }
    void count(const Block& block, int change) {
        const Segment segment = segment_of(block);
        if (segment != Segment::other) returned_ += static_cast<size_t>(change);
        if (segment == Segment::confirmed) confirmed_ += static_cast<size_t>(change);
    }
    void move_to_hot_end(Block& block) {
        remove(block);
        insert(block);
    }
    void note_queued(const Block& block, Queue queue) {
        if (table_ != nullptr) table_->note_queued(block, queue);
    }
    // The slot table has no reasons, and the next run takes its borrowed blocks for copies of peers' blocks.
    void note_unneeded(const Block& block) {
        const bool is_borrowed = block.reasons == 0 || (block.reasons & kAtPeer) != 0;
        const bool is_on_disk = (block.reasons & kOnDisk) != 0;
        note_queued(block, is_borrowed ? Queue::borrowed : is_on_disk ? Queue::chosen : Queue::lru);
    }
    void clear_marks(Block& block) {
        if (block.chosen) {
            ahead_ -= block.ahead;
            block.chosen = block.ahead = block.waived = false;
            --chosen_;
            if (last_chosen_ == &block) last_chosen_ = order_.before(block);
        }
        if (!block.cold) return;
        block.cold = false;
        --cold_;
        if (last_cold_ == &block) last_cold_ = order_.before(block);
    }

    const bool evict_;
    SlotTable* table_ = nullptr;
    List<&Block::order> order_;
    List<&Block::order> unneeded_;  // oldest first
    List<&Block::order> deferred_;  // oldest first; a block is in one of the three lists
    Block* last_cold_ = nullptr;  // the last block of the cold prefix
    size_t cold_ = 0;
    Block* last_chosen_ = nullptr;  // the last block of the chosen prefix
    size_t chosen_ = 0;
    size_t ahead_ = 0;  // the first blocks of the chosen prefix
    Block* first_returned_ = nullptr;  // the first block of the two segments of returned blocks
    size_t returned_ = 0;
    Block* first_confirmed_ = nullptr;
    size_t confirmed_ = 0;
    size_t short_scans_ = 0;
    uint64_t moves_ = 0;
};

}  // namespace p2pkv::store
