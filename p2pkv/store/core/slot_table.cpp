#include "slot_table.hpp"

#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <string>
#include <system_error>

#include "slots.hpp"

#define XXH_INLINE_ALL
#include "xxhash.h"

namespace p2pkv::store {

namespace {

constexpr auto kRelaxed = std::memory_order_relaxed;
constexpr uint64_t kMagic = 0x746c7376'6b703270;  // "p2pkvslt"

struct Header {
    uint64_t magic;
    uint32_t version;
    uint32_t record_bytes;
    uint64_t arena_bytes;
    uint64_t extent_bytes;
    uint64_t size;  // see pack_size
    uint8_t zero[24];
};
static_assert(sizeof(Header) == 64);

// Words that change carry their own check, so that a single store updates both.
uint64_t pack_size(uint32_t size) { return uint64_t{~size} << 32 | size; }

uint64_t pack_status(uint32_t number, SlotStatus status) {
    const uint64_t fields = uint64_t{status.content} << 32 | status.since;
    return XXH3_64bits_withSeed(&fields, sizeof fields, number) << 34 | fields;
}

uint64_t check_of(const SlotRecord& record) {
    constexpr size_t first = offsetof(SlotRecord, generation);
    return XXH3_64bits(reinterpret_cast<const char*>(&record) + first, sizeof record - first);
}

void check_call(bool succeeded) {
    if (!succeeded) throw std::system_error(errno, std::generic_category());
}

void check_same(const char* name, uint64_t found, uint64_t wanted) {
    if (found == wanted) return;
    throw UnreadableTable(std::string("the slot table's ") + name + " is " + std::to_string(found) +
                          ", but this agent's is " + std::to_string(wanted));
}

// Validate the header of a file of `file_bytes`, and return its number of records.
uint32_t read_header(int fd, uint64_t file_bytes, const Header& wanted) {
    Header found{};
    check_call(pread(fd, &found, sizeof found, 0) >= 0);
    if (found.magic != kMagic) throw UnreadableTable("the slot table has an unknown format");
    check_same("format version", found.version, wanted.version);
    check_same("record size", found.record_bytes, wanted.record_bytes);
    check_same("capacity in bytes", found.arena_bytes, wanted.arena_bytes);
    check_same("extent size in bytes", found.extent_bytes, wanted.extent_bytes);
    const auto size = static_cast<uint32_t>(found.size);
    if (found.size != pack_size(size) || size > wanted.arena_bytes / kPageBytes)
        throw UnreadableTable("the slot table's header is damaged");
    if (file_bytes < sizeof found + size * sizeof(SlotRecord)) throw UnreadableTable("the slot table is truncated");
    return size;
}

}  // namespace

SlotTable::SlotTable(int fd, uint64_t arena_bytes, uint64_t extent_bytes, uint32_t run) : run_(run) {
    const Header header{kMagic, kVersion, sizeof(SlotRecord), arena_bytes, extent_bytes, pack_size(0), {}};
    struct stat file;
    check_call(fstat(fd, &file) == 0);
    const auto found_bytes = static_cast<uint64_t>(file.st_size);
    if (found_bytes == 0) {
        check_call(pwrite(fd, &header, sizeof header, 0) == sizeof header);
    } else {
        size_ = read_header(fd, found_bytes, header);
    }
    // The file is sparse, and has room for an arena that is full of the smallest slots.
    file_bytes_ = sizeof header + arena_bytes / kPageBytes * sizeof(SlotRecord);
    if (found_bytes < file_bytes_) check_call(ftruncate(fd, static_cast<off_t>(file_bytes_)) == 0);
    void* at = mmap(nullptr, file_bytes_, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    check_call(at != MAP_FAILED);
    file_ = static_cast<char*>(at);
    records_ = reinterpret_cast<SlotRecord*>(file_ + sizeof header);
    try {
        read_records();
    } catch (...) {
        munmap(file_, file_bytes_);  // no destructor runs
        throw;
    }
}

SlotTable::~SlotTable() { munmap(file_, file_bytes_); }

// A damaged record cannot be skipped: it may be the only evidence that another process still writes to its slot.
void SlotTable::read_records() {
    for (uint32_t number = 0; number < size_; ++number) {
        const SlotRecord& record = records_[number];
        const SlotStatus found = status(number);
        bool intact = found.content != 0 && record.status.load(kRelaxed) == pack_status(number, found) && found.since < run_;
        if (found.content == SlotStatus::unused) {
            unused_.push_back(number);
        } else {
            intact = intact && record.check == check_of(record) && record.length != 0 &&
                     record.key_bytes >= kKeyBytesMin && record.key_bytes <= kKeyBytesMax;
            sequence_ = std::max(sequence_, record.rank & kSequenceMask);
        }
        if (!intact) throw UnreadableTable("record " + std::to_string(number) + " of the slot table is damaged");
    }
}

SlotStatus SlotTable::status(uint32_t number) const {
    const uint64_t word = records_[number].status.load(kRelaxed);
    return {static_cast<SlotStatus::Content>(word >> 32 & 3), static_cast<uint32_t>(word)};
}

void SlotTable::set_status(uint32_t number, SlotStatus status) {
    records_[number].status.store(pack_status(number, status), std::memory_order_release);
    std::atomic_signal_fence(std::memory_order_seq_cst);  // the compiler must not move later writes before it either
}

void SlotTable::add(Block& block, std::pair<uint32_t, uint32_t> extent) {
    if (unused_.empty()) {
        remove(size_);
        std::atomic_ref(reinterpret_cast<Header*>(file_)->size).store(pack_size(++size_), std::memory_order_release);
    }
    block.record = unused_.back();
    unused_.pop_back();
    SlotRecord& record = records_[block.record];
    record.marked = 0;
    record.generation = block.generation;
    record.space = block.space_id;
    record.offset = block.offset;
    record.length = block.length;
    record.unit = extent.first;
    record.units = extent.second;
    record.key_bytes = block.key_bytes;
    std::memset(record.key, 0, sizeof record.key);
    std::memcpy(record.key, block.key_data, block.key_bytes);
    record.check = check_of(record);
    set_status(block.record, {SlotStatus::no_block, run_});
}

void SlotTable::update(const Block& block) {
    const SlotStatus before = status(block.record);
    const bool live = block.state.load(kRelaxed) == State::live;
    if (live && before.content != SlotStatus::block) records_[block.record].checksum = block.checksum;
    const bool in_use = !live || block.pins.load(kRelaxed) != 0;
    const uint32_t since = block.fenced ? before.since : in_use ? run_ : 0;
    set_status(block.record, {live ? SlotStatus::block : SlotStatus::no_block, since});
}

void SlotTable::remove(uint32_t number) {
    set_status(number, {SlotStatus::unused, 0});
    unused_.push_back(number);
}

}  // namespace p2pkv::store
