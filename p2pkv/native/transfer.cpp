#include "transfer.hpp"

#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

#include "frame.hpp"
#include "requests.hpp"

namespace p2pkv {
namespace {

constexpr size_t kRefusalBytesMax = 8192;
constexpr size_t kChunkBytes = 256 << 10;       // hashed while still in L2
constexpr uint64_t kTurnBytes = 4 << 20;   // moved by one transfer before yielding to the thread's others
constexpr size_t kPartsMax = 64;           // the most blocks that one recvmsg call fills
constexpr size_t kSendfileBytes = 1 << 20;
constexpr size_t kWithHeaderBytes = 64 << 10;  // payload sent along with the header: one TSO segment
constexpr auto kProgressInterval = std::chrono::milliseconds(100);  // report any progress, so a slow peer does not seem stalled
constexpr auto kFastProgressInterval = std::chrono::milliseconds(20);  // below REPORT_LAG_S in p2pkv/fetch/schedule.py

uint32_t load32(const unsigned char* p) {
    uint32_t v;
    std::memcpy(&v, p, sizeof v);
    return v;
}

}  // namespace

Transfer::Want Transfer::on_errno(Want when_it_would_block) {
    if (errno == EAGAIN || errno == EWOULDBLOCK) return when_it_would_block;
    return fail(Code::closed, std::strerror(errno));
}

Receive::Receive(uint64_t job, int fd, Clock::time_point deadline, std::string request, store::Store& store, std::vector<Destination> blocks,
                 uint64_t progress_bytes)
    : Transfer(fd),
      job(job),
      deadline(deadline),
      store_(store),
      blocks_(std::move(blocks)),
      progress_bytes_(progress_bytes),
      request_(std::move(request)),
      frame_(frame::kHeaderBytes + blocks_.size() * kGotRecordBytes),
      frame_wanted_(frame::kHeaderBytes),
      statuses_(blocks_.size(), kMiss),
      expected_(blocks_.size()) {}

Transfer::Want Receive::step() {
    if (state_ == State::request) {
        const Want want = send_request();
        if (state_ == State::request) return want;
    }
    while (state_ != State::payload) {
        const State before = state_;
        const Want want = read_frame();
        if (state_ == before || want == Want::done) return want;
    }
    return read_payload();
}

Transfer::Want Receive::send_request() {
    while (sent_ < request_.size()) {
        const ssize_t n = send(fd, request_.data() + sent_, request_.size() - sent_, MSG_NOSIGNAL | MSG_DONTWAIT);
        if (n < 0 && errno == EINTR) continue;
        if (n < 0) return on_errno(Want::write);
        sent_ += static_cast<size_t>(n);
    }
    state_ = State::header;
    return Want::read;
}

// Reads the frame's header or body, and advances the state once that part is complete.
Transfer::Want Receive::read_frame() {
    while (frame_got_ < frame_wanted_) {
        const ssize_t n = recv(fd, frame_.data() + frame_got_, frame_.size() - frame_got_, MSG_DONTWAIT);
        if (n < 0 && errno == EINTR) continue;
        if (n == 0) return fail(Code::closed, "the peer closed the connection");
        if (n < 0) return on_errno(Want::read);
        if (frame_got_ == 0) first_byte_at_ = Clock::now();
        frame_got_ += static_cast<size_t>(n);
    }
    if (state_ == State::header) return on_header();
    const auto body = std::span<const unsigned char>(frame_).subspan(frame::kHeaderBytes);
    if (state_ == State::refusal) return fail(Code::refused, std::string(body.begin(), body.end()));
    return on_records(body);
}

Transfer::Want Receive::on_header() {
    const frame::Header header = frame::parse(frame_.data());
    if (header.version != frame::kVersion) return fail(Code::protocol, "unsupported frame version");
    if (header.type == kTypeError && header.length <= kRefusalBytesMax) {
        state_ = State::refusal;
    } else if (header.type == kTypeGot && header.length == blocks_.size() * kGotRecordBytes) {
        state_ = State::records;
    } else {
        return fail(Code::protocol, "the response does not match the GET request");
    }
    frame_wanted_ = frame::kHeaderBytes + header.length;
    if (frame_got_ > frame_wanted_) return fail(Code::protocol, "unexpected bytes after the response");
    frame_.resize(frame_wanted_);
    return Want::read;
}

Transfer::Want Receive::on_records(std::span<const unsigned char> records) {
    for (size_t i = 0; i < blocks_.size(); ++i) {
        const unsigned char* const record = records.data() + i * kGotRecordBytes;
        statuses_[i] = record[0];
        std::memcpy(expected_[i].data(), record + 16, expected_[i].size());
        if (load32(record + 4) != (record[0] == kOk ? blocks_[i].block->length : 0))
            return fail(Code::protocol, "a block's length does not match its layout");
    }
    state_ = State::payload;
    return Want::read;
}

// Aborts the reservations of blocks that the holder does not send. Returns whether a block remains to be received.
bool Receive::next_block() {
    for (; block_ < blocks_.size() && statuses_[block_] != kOk; ++block_) store_.abort(*blocks_[block_].block);
    return block_ < blocks_.size();
}

Transfer::Want Receive::read_payload() {
    uint64_t turn = 0;
    while (next_block()) {
        if (turn >= kTurnBytes) return Want::read;
        iovec parts[kPartsMax];
        msghdr message{};
        message.msg_iov = parts;
        message.msg_iovlen = next_slots(parts);
        const ssize_t n = recvmsg(fd, &message, MSG_DONTWAIT);
        if (n < 0 && errno == EINTR) continue;
        if (n == 0) return fail(Code::closed, "the peer closed the connection in the middle of a response");
        if (n < 0) return on_errno(Want::read);
        const auto got = static_cast<size_t>(n);
        take(got);
        bytes_ += got;
        turn += got;
        unreported_bytes_ += got;
    }
    return Want::done;
}

// Fill `parts` with the destinations of the next bytes: a chunk of one block, or several small blocks.
size_t Receive::next_slots(iovec* parts) {
    size_t count = 0, wanted = 0, at = verifier_.got();
    for (size_t i = block_; i < blocks_.size() && count < kPartsMax && wanted < kChunkBytes; ++i) {
        if (statuses_[i] != kOk) continue;
        const size_t length = std::min(kChunkBytes - wanted, blocks_[i].block->length - at);
        parts[count++] = {blocks_[i].slot + at, length};
        wanted += length;
        at = 0;
    }
    return count;
}

// Verify `bytes` newly received bytes in the destinations from next_slots(), and commit each completed block.
void Receive::take(size_t bytes) {
    while (bytes > 0 && next_block()) {
        Destination& destination = blocks_[block_];
        const size_t length = std::min<size_t>(bytes, destination.block->length - verifier_.got());
        verifier_.take(destination, length);
        bytes -= length;
        if (verifier_.got() < destination.block->length) continue;
        statuses_[block_] = verifier_.finish(store_, destination, expected_[block_]);
        ++block_;
    }
}

bool Receive::has_progress() const {
    if (unreported_bytes_ == 0 || block_ >= blocks_.size()) return false;
    const auto quiet = Clock::now() - reported_at_;
    if (unreported_bytes_ < progress_bytes_) return quiet >= kProgressInterval;
    return unreported_bytes_ >= bytes_ / 2 || quiet >= kFastProgressInterval;
}

IoEvent Receive::take_progress() {
    IoEvent event;
    event.job = job;
    event.first = static_cast<uint32_t>(reported_);
    event.statuses.assign(statuses_.begin() + reported_, statuses_.begin() + block_);
    for (size_t i = reported_; i < block_; ++i)
        event.placed.push_back(statuses_[i] == kOk && blocks_[i].place != nullptr && blocks_[i].placed);
    event.bytes = bytes_;
    event.waited_s = frame_got_ == 0 ? 0 : std::chrono::duration<double>(first_byte_at_ - started_).count();
    reported_ = block_;
    unreported_bytes_ = 0;
    reported_at_ = Clock::now();
    return event;
}

Send::Send(int fd, std::string header, int file, const unsigned char* mapping, std::vector<FileRun> runs)
    : Transfer(fd), header_(std::move(header)), file_(file), mapping_(mapping), runs_(std::move(runs)) {}

Transfer::Want Send::step() {
    uint64_t turn = 0;
    while (header_sent_ < header_.size()) {
        const size_t left = header_.size() - header_sent_;
        iovec parts[2] = {{header_.data() + header_sent_, left}, {nullptr, 0}};
        if (!runs_.empty())
            parts[1] = {const_cast<unsigned char*>(mapping_) + runs_[0].offset, std::min<uint64_t>(kWithHeaderBytes, runs_[0].length)};
        msghdr message{};
        message.msg_iov = parts;
        message.msg_iovlen = parts[1].iov_len != 0 ? 2 : 1;
        const bool more = runs_.size() > 1 || (!runs_.empty() && runs_[0].length > parts[1].iov_len);
        const ssize_t n = sendmsg(fd, &message, MSG_NOSIGNAL | MSG_DONTWAIT | (more ? MSG_MORE : 0));
        if (n < 0 && errno == EINTR) continue;
        if (n < 0) return on_errno(Want::write);
        const size_t of_header = std::min(left, static_cast<size_t>(n));
        header_sent_ += of_header;
        run_sent_ += static_cast<size_t>(n) - of_header;
        bytes_ += static_cast<size_t>(n) - of_header;
        turn += static_cast<size_t>(n) - of_header;
    }
    while (run_ < runs_.size()) {
        const FileRun& run = runs_[run_];
        if (run_sent_ == run.length) {
            ++run_;
            run_sent_ = 0;
            continue;
        }
        if (turn >= kTurnBytes) return Want::write;
        const size_t chunk = std::min<uint64_t>(kSendfileBytes, run.length - run_sent_);
        off_t offset = static_cast<off_t>(run.offset + run_sent_);
        const ssize_t n =
            file_ < 0 ? send(fd, mapping_ + offset, chunk, MSG_NOSIGNAL | MSG_DONTWAIT) : sendfile(fd, file_, &offset, chunk);
        if (n < 0 && errno == EINTR) continue;
        if (n < 0) return on_errno(Want::write);
        if (n == 0) return fail(Code::protocol, "a byte range extends past the end of the arena");
        run_sent_ += static_cast<uint64_t>(n);
        bytes_ += static_cast<uint64_t>(n);
        turn += static_cast<uint64_t>(n);
    }
    return Want::done;
}

}  // namespace p2pkv
