#include "server.hpp"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <cstring>

#include "frame.hpp"

namespace p2pkv {
namespace {

constexpr size_t kReceiveBytes = 64 << 10;
constexpr uint64_t kTurnBytes = 4 << 20;  // sent to one connection before yielding to the others
constexpr size_t kEventsUnreadMax = 256;  // bounds memory if a peer keeps reconnecting with protocol errors
constexpr size_t kOverLimitMax = 64;  // connections over the limit that may wait to replace idle ones
constexpr int kEventsMax = 64;
constexpr uint64_t kWakeId = 0;
constexpr double kNever = std::numeric_limits<double>::infinity();

double seconds_now() { return std::chrono::duration<double>(Clock::now().time_since_epoch()).count(); }

void store32(char* at, uint32_t value) { std::memcpy(at, &value, sizeof value); }
void store64(char* at, uint64_t value) { std::memcpy(at, &value, sizeof value); }

// Returns whether sendfile works on this file, by trying it on the first byte.
bool can_sendfile(int file) {
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0) return false;
    off_t offset = 0;
    const bool sent = sendfile(ends[0], file, &offset, 1) >= 0;
    close(ends[0]);
    close(ends[1]);
    return sent;
}

uint64_t bytes_of(const store::Pinned& pinned) {
    uint64_t bytes = 0;
    for (const store::Place& place : pinned.places) bytes += place.hit ? place.length : 0;
    return bytes;
}

// Send a best-effort ERROR frame before closing a connection.
void send_final_error(int fd, const char* code, const char* why) {
    const std::string message = error_frame(code, why);
    [[maybe_unused]] const ssize_t n = send(fd, message.data(), message.size(), MSG_NOSIGNAL | MSG_DONTWAIT);
}

// Return an epoll_wait timeout, rounded up so that the deadline has passed when the wait ends.
int milliseconds_until(double when, double now) {
    if (when == kNever) return -1;
    return static_cast<int>(std::clamp(std::ceil((when - now) * 1e3), 0.0, 60'000.0));
}

}  // namespace

Server::Server(store::Store* store, int file, const unsigned char* mapping, double lease_ttl_s, size_t connections_max,
               double bytes_per_s, unsigned threads)
    : shared_{store, file, mapping, can_sendfile(file), lease_ttl_s, connections_max, TokenBucket(bytes_per_s)} {
    for (unsigned i = 0; i < std::max(1u, threads); ++i) threads_.push_back(std::make_unique<ServerThread>(shared_));
}

bool Server::add(int fd, uint64_t node) { return threads_[next_++ % threads_.size()]->add(fd, node); }

void Server::stop() {
    for (const auto& thread : threads_) thread->stop();
}

std::vector<ServerEvent> Server::drain() {
    shared_.unread = 0;
    return shared_.events.drain();
}

void ServerState::log_error(uint64_t node, const char* text) noexcept {
    if (unread++ >= kEventsUnreadMax) return;
    try {
        events.push({node, text});
    } catch (const std::exception&) {
        return;  // out of memory: drop the log entry
    }
}

bool ServerState::may_send(uint64_t bytes) {
    if (rate_limit.take(bytes)) return true;
    ++counters.refused;
    return false;
}

ServerThread::ServerThread(ServerState& shared)
    : shared_(shared),
      epoll_(epoll_create1(EPOLL_CLOEXEC)),
      wake_fd_(eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)),
      received_(std::make_unique<char[]>(kReceiveBytes)) {
    if (epoll_ < 0 || wake_fd_ < 0) throw std::runtime_error("epoll or eventfd failed");
    epoll_event event{};
    event.events = EPOLLIN;
    event.data.u64 = kWakeId;
    epoll_ctl(epoll_, EPOLL_CTL_ADD, wake_fd_, &event);
    thread_ = std::thread([this] { run(); });
}

ServerThread::~ServerThread() {
    stop();
    close(epoll_);
    close(wake_fd_);
}

void ServerThread::wake() {
    const uint64_t one = 1;
    [[maybe_unused]] const ssize_t written = write(wake_fd_, &one, sizeof one);
}

bool ServerThread::add(int fd, uint64_t node) {
    const int yes = 1;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    {
        std::lock_guard lock(mutex_);
        if (const size_t active = shared_.active; !stopping_ && active < shared_.connections_max + kOverLimitMax) {
            ++shared_.active;
            incoming_.push_back({fd, node, active >= shared_.connections_max});
            wake();
            return active < shared_.connections_max;
        }
    }
    refuse(fd);
    return false;
}

void ServerThread::refuse(int fd) {
    ++shared_.counters.connections_refused;
    if (!stopping_) send_final_error(fd, "busy", "this peer has reached its limit of data connections");
    close(fd);
}

// Closes the connection that has been idle longest; its reader will reconnect. Connections without a GET so far are
// exempt, because a reader does not retry when a newly opened connection is closed.
bool ServerThread::close_idle_connection() {
    std::pair<double, uint64_t> oldest{kNever, 0};
    for (const auto& [id, connection] : connections_)
        if (!connection.response && connection.lease == 0 && connection.inbox.queued() == 0)
            oldest = std::min(oldest, {connection.last_get_at, id});
    if (oldest.first == kNever) return false;
    end(oldest.second, connections_.at(oldest.second), false);
    return true;
}

void ServerThread::stop() {
    {
        std::lock_guard lock(mutex_);
        stopping_ = true;
        wake();
    }
    if (thread_.joinable()) thread_.join();
}

void ServerThread::run() {
    pthread_setname_np(pthread_self(), "p2pkv-serve");
    epoll_event events[kEventsMax];
    while (!stopping_) {
        const int n = epoll_wait(epoll_, events, kEventsMax, milliseconds_until(check_at_, seconds_now()));
        for (int i = 0; i < n && !stopping_; ++i) {
            const uint64_t id = events[i].data.u64;
            if (id == kWakeId) {
                uint64_t count;
                [[maybe_unused]] const ssize_t got = read(wake_fd_, &count, sizeof count);
                take_incoming();
                continue;
            }
            const auto it = connections_.find(id);
            if (it != connections_.end()) turn(id, it->second);
        }
        if (seconds_now() >= check_at_) sweep();
    }
    end_all();
}

void ServerThread::take_incoming() {
    std::vector<Incoming> incoming;
    {
        std::lock_guard lock(mutex_);
        incoming.swap(incoming_);
    }
    for (Incoming& in : incoming) {
        if (in.over_limit && !close_idle_connection()) {
            --shared_.active;
            refuse(in.fd);
            continue;
        }
        const uint64_t id = ++last_id_;
        epoll_event event{};
        event.events = EPOLLIN;
        event.data.u64 = id;
        if (epoll_ctl(epoll_, EPOLL_CTL_ADD, in.fd, &event) != 0) {
            shared_.log_error(in.node, "cannot add the socket to epoll");
            close(in.fd);
            --shared_.active;
            continue;
        }
        connections_.try_emplace(id, in.fd, in.node);
    }
}

// Serve one connection for one turn: at most one receive, and about kTurnBytes of responses.
void ServerThread::turn(uint64_t id, Connection& connection) {
    Next next;
    try {
        next = advance(connection);
    } catch (const std::exception& error) {  // e.g. out of memory for this response; close only this connection
        shared_.log_error(connection.node, error.what());
        next = Next::end;
    }
    if (next == Next::read || next == Next::write) {
        if (arm(id, connection, next == Next::read ? EPOLLIN : EPOLLOUT)) return;
        next = Next::end;
    }
    end(id, connection, next == Next::cut);
}

ServerThread::Next ServerThread::advance(Connection& connection) {
    if (!connection.response && connection.inbox.queued() == 0) {
        const ssize_t n = recv(connection.fd, received_.get(), kReceiveBytes, MSG_DONTWAIT);
        if (n < 0 && (errno == EAGAIN || errno == EINTR)) return Next::read;
        if (n <= 0) return Next::end;
        if (const char* error = connection.inbox.feed({received_.get(), static_cast<size_t>(n)})) return reject(connection, error);
    }
    uint64_t sent = 0;
    while (true) {
        if (connection.response) {
            if (seconds_now() >= connection.ends_at) return Next::cut;
            const Transfer::Want want = connection.response->step();
            if (want == Transfer::Want::write) return Next::write;
            if (connection.response->code != Code::ok) {
                if (connection.response->code != Code::closed) shared_.log_error(connection.node, connection.response->detail.c_str());
                return Next::end;
            }
            sent += connection.response->bytes();
            count_response(connection);
        }
        if (sent >= kTurnBytes && connection.inbox.queued() != 0) return Next::write;
        unsigned char type;
        std::string_view body;
        if (!connection.inbox.next(&type, &body)) return Next::read;
        const Next next = serve(connection, type, body);
        if (next != Next::read) return next;
        connection.inbox.tidy();
    }
}

// Handle one request. Any request implies that the reader has finished with the previous response.
ServerThread::Next ServerThread::serve(Connection& connection, unsigned char type, std::string_view body) {
    release(connection);
    if (type == kTypeRelease) return parse_release(body) ? Next::read : reject(connection, "malformed RELEASE");
    if (!parse_get(body, &request_)) return reject(connection, "malformed GET");
    respond_to_get(connection);
    return Next::read;
}

// Pin the requested blocks. If the reader is at its lease limit, send "busy" and return false.
bool ServerThread::pin_blocks(Connection& connection, store::Pinned* pinned) {
    const double ttl_s = std::min(request_.ttl_ms / 1e3, shared_.lease_ttl_s);
    *pinned = shared_.store->pin(request_.space, request_.keys, ttl_s, seconds_now(), connection.node);
    connection.lease = pinned->lease;
    connection.ends_at = pinned->expires_at;
    shared_.counters.leases_given += pinned->lease != 0;
    shared_.counters.leases_held += pinned->lease != 0;
    if (pinned->lease != 0 || pinned->considered == request_.keys.size()) return true;
    ++shared_.counters.refused;
    send_response(connection, error_frame("busy", "the reader has reached its lease limit on this peer"), {});
    return false;
}

// Charge the response to the bandwidth limit. If the limit is reached, release the lease, send "busy" and return false.
bool ServerThread::charge_bandwidth(Connection& connection, const store::Pinned& pinned) {
    const uint64_t bytes = bytes_of(pinned);
    if (bytes == 0 || shared_.may_send(bytes)) return true;
    release(connection);
    send_response(connection, error_frame("busy", "this node has reached its bandwidth limit (transport.serve_max)"), {});
    return false;
}

void ServerThread::respond_to_get(Connection& connection) {
    ++shared_.counters.gets;
    connection.last_get_at = seconds_now();
    store::Pinned pinned;
    if (!pin_blocks(connection, &pinned) || !charge_bandwidth(connection, pinned)) return;
    std::string header = frame::begin(kTypeGot, pinned.places.size() * kGotRecordBytes);
    size_t at = header.size();
    header.resize(at + pinned.places.size() * kGotRecordBytes);
    std::vector<FileRun> runs;
    uint64_t block_bytes = 0;
    for (size_t i = 0; i < pinned.places.size(); ++i) {
        const store::Place& place = pinned.places[i];
        char* const record = header.data() + at;
        at += kGotRecordBytes;
        record[0] = static_cast<char>(place.hit ? kOk : i < pinned.considered ? kMiss : kBusy);
        if (!place.hit) continue;
        store32(record + 4, static_cast<uint32_t>(place.length));
        store64(record + 8, place.generation);
        std::memcpy(record + 16, place.checksum.data(), place.checksum.size());
        block_bytes = place.length;
        if (!runs.empty() && runs.back().offset + runs.back().length == place.offset) {
            runs.back().length += place.length;
        } else {
            runs.push_back({place.offset, place.length});
        }
    }
    send_response(connection, std::move(header), std::move(runs), block_bytes);
}

void ServerThread::send_response(Connection& connection, std::string header, std::vector<FileRun> runs, uint64_t block_bytes) {
    // A response without a lease cannot go stale, but it still needs a deadline in case the reader never reads it.
    if (connection.lease == 0) connection.ends_at = seconds_now() + shared_.lease_ttl_s;
    check_at_ = std::min(check_at_, connection.ends_at);
    connection.block_bytes = block_bytes;
    const int file = shared_.use_sendfile ? shared_.file : -1;
    connection.response.emplace(connection.fd, std::move(header), file, shared_.mapping, std::move(runs));
}

// Count the bytes and whole blocks sent, even of an interrupted response: the reader keeps the blocks that it received.
void ServerThread::count_response(Connection& connection) {
    shared_.counters.bytes_served += connection.response->bytes();
    if (connection.block_bytes != 0) shared_.counters.blocks_served += connection.response->bytes() / connection.block_bytes;
    connection.response.reset();
}

// Report a protocol error to the reader. This never interrupts a response, since no request is read while one is sent.
ServerThread::Next ServerThread::reject(Connection& connection, const char* why) {
    ++shared_.counters.protocol_errors;
    shared_.log_error(connection.node, why);
    send_final_error(connection.fd, "protocol", why);
    return Next::end;
}

void ServerThread::release(Connection& connection) {
    if (connection.lease == 0) return;
    shared_.store->release(connection.lease, seconds_now(), connection.node);
    connection.lease = 0;
    connection.ends_at = kNever;
    --shared_.counters.leases_held;
}

bool ServerThread::arm(uint64_t id, Connection& connection, uint32_t events) {
    if (events == connection.armed) return true;
    epoll_event event{};
    event.events = connection.armed = events;
    event.data.u64 = id;
    return epoll_ctl(epoll_, EPOLL_CTL_MOD, connection.fd, &event) == 0;
}

// Close a connection. `abruptly` resets it to discard the socket queue, which references arena pages no longer leased.
void ServerThread::end(uint64_t id, Connection& connection, bool abruptly) {
    if (connection.response) count_response(connection);
    if (abruptly) {
        ++shared_.counters.cut_off;
        const linger at_once{1, 0};
        setsockopt(connection.fd, SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
    }
    close(connection.fd);  // this also removes it from the epoll set
    release(connection);
    connections_.erase(id);
    --shared_.active;
}

// Ends expired leases and responses, and computes the next deadline.
void ServerThread::sweep() {
    const double now = seconds_now();
    check_at_ = kNever;
    for (auto it = connections_.begin(); it != connections_.end();) {
        const uint64_t id = it->first;
        Connection& connection = it->second;
        ++it;  // end() erases the entry
        if (connection.ends_at > now) {
            check_at_ = std::min(check_at_, connection.ends_at);
        } else if (connection.response) {
            end(id, connection, true);
        } else {
            release(connection);
        }
    }
}

void ServerThread::end_all() {
    while (!connections_.empty()) {
        const auto it = connections_.begin();
        end(it->first, it->second, false);
    }
    std::lock_guard lock(mutex_);
    for (const Incoming& in : incoming_) close(in.fd), --shared_.active;
    incoming_.clear();
}

}  // namespace p2pkv
