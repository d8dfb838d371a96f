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
constexpr uint64_t kTurnBytes = 4 << 20;  // then another connection gets its turn
constexpr size_t kEventsUnreadMax = 256;  // a peer that reconnects to be wrong again must not fill memory
constexpr size_t kBeyondMax = 64;  // connections over the bound that wait to take the place of idle ones
constexpr int kEventsMax = 64;
constexpr uint64_t kWakeId = 0;
constexpr double kNever = std::numeric_limits<double>::infinity();

double seconds_now() { return std::chrono::duration<double>(Clock::now().time_since_epoch()).count(); }

void store32(char* at, uint32_t value) { std::memcpy(at, &value, sizeof value); }
void store64(char* at, uint64_t value) { std::memcpy(at, &value, sizeof value); }

// Tries it, on the first byte.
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

// Why a connection is about to be closed.
void say_last(int fd, const char* code, const char* why) {
    const std::string words = error_frame(code, why);
    [[maybe_unused]] const ssize_t n = send(fd, words.data(), words.size(), MSG_NOSIGNAL | MSG_DONTWAIT);
}

// For epoll_wait: rounded up, so that what is due is due when it returns.
int milliseconds_until(double when, double now) {
    if (when == kNever) return -1;
    return static_cast<int>(std::clamp(std::ceil((when - now) * 1e3), 0.0, 60'000.0));
}

}  // namespace

Server::Server(store::Store* store, int file, const unsigned char* mapping, double lease_ttl_s, size_t connections_max,
               double bytes_per_s, unsigned threads)
    : serving_{store, file, mapping, can_sendfile(file), lease_ttl_s, connections_max, Allowance(bytes_per_s)} {
    for (unsigned i = 0; i < std::max(1u, threads); ++i) threads_.push_back(std::make_unique<ServerThread>(serving_));
}

bool Server::add(int fd, uint64_t node) { return threads_[next_++ % threads_.size()]->add(fd, node); }

void Server::stop() {
    for (const auto& thread : threads_) thread->stop();
}

std::vector<ServerEvent> Server::drain() {
    serving_.unread = 0;
    return serving_.events.drain();
}

void Serving::tell(uint64_t node, const char* text) noexcept {
    if (unread++ >= kEventsUnreadMax) return;
    try {
        events.push({node, text});
    } catch (const std::exception&) {
        return;  // no memory to say it in
    }
}

bool Serving::may_send(uint64_t bytes) {
    if (allowance.take(bytes)) return true;
    ++counters.refused;
    return false;
}

ServerThread::ServerThread(Serving& serving)
    : serving_(serving),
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
        if (const size_t active = serving_.active; !stopping_ && active < serving_.connections_max + kBeyondMax) {
            ++serving_.active;
            incoming_.push_back({fd, node, active >= serving_.connections_max});
            wake();
            return active < serving_.connections_max;
        }
    }
    refuse(fd);
    return false;
}

void ServerThread::refuse(int fd) {
    ++serving_.counters.connections_refused;
    if (!stopping_) say_last(fd, "busy", "this peer has as many data connections as it may");
    close(fd);
}

// Closes the connection that has been unused for longest; its reader dials again. One that has had no GET yet stays:
// a reader does not try again when a connection that it has just dialled is closed.
bool ServerThread::end_an_idle_one() {
    std::pair<double, uint64_t> oldest{kNever, 0};
    for (const auto& [id, connection] : connections_)
        if (!connection.answer && connection.lease == 0 && connection.inbox.queued() == 0)
            oldest = std::min(oldest, {connection.asked_at, id});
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
        if (in.beyond && !end_an_idle_one()) {
            --serving_.active;
            refuse(in.fd);
            continue;
        }
        const uint64_t id = ++last_id_;
        epoll_event event{};
        event.events = EPOLLIN;
        event.data.u64 = id;
        if (epoll_ctl(epoll_, EPOLL_CTL_ADD, in.fd, &event) != 0) {
            serving_.tell(in.node, "the socket cannot be watched");
            close(in.fd);
            --serving_.active;
            continue;
        }
        connections_.try_emplace(id, in.fd, in.node);
    }
}

// One connection's share: at most one receive and about kTurnBytes of answers.
void ServerThread::turn(uint64_t id, Connection& connection) {
    Next next;
    try {
        next = go_on(connection);
    } catch (const std::exception& error) {  // no memory for this answer, say: that is this connection's end only
        serving_.tell(connection.node, error.what());
        next = Next::end;
    }
    if (next == Next::read || next == Next::write) {
        if (arm(id, connection, next == Next::read ? EPOLLIN : EPOLLOUT)) return;
        next = Next::end;
    }
    end(id, connection, next == Next::cut);
}

ServerThread::Next ServerThread::go_on(Connection& connection) {
    if (!connection.answer && connection.inbox.queued() == 0) {
        const ssize_t n = recv(connection.fd, received_.get(), kReceiveBytes, MSG_DONTWAIT);
        if (n < 0 && (errno == EAGAIN || errno == EINTR)) return Next::read;
        if (n <= 0) return Next::end;
        if (const char* wrong = connection.inbox.feed({received_.get(), static_cast<size_t>(n)})) return reject(connection, wrong);
    }
    uint64_t sent = 0;
    while (true) {
        if (connection.answer) {
            if (seconds_now() >= connection.ends_at) return Next::cut;
            const Transfer::Want want = connection.answer->step();
            if (want == Transfer::Want::write) return Next::write;
            if (connection.answer->code != Code::ok) {
                if (connection.answer->code != Code::closed) serving_.tell(connection.node, connection.answer->detail.c_str());
                return Next::end;
            }
            sent += connection.answer->bytes();
            count_answer(connection);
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

// Whatever comes means that the reader is done with the last answer.
ServerThread::Next ServerThread::serve(Connection& connection, unsigned char type, std::string_view body) {
    release(connection);
    if (type == kTypeRelease) return parse_release(body) ? Next::read : reject(connection, "malformed RELEASE");
    if (!parse_get(body, &asked_)) return reject(connection, "malformed GET");
    answer_get(connection);
    return Next::read;
}

// Hold what was asked for. False: the reader may hold no more, and has been told so.
bool ServerThread::hold(Connection& connection, store::Pinned* pinned) {
    const double ttl_s = std::min(asked_.ttl_ms / 1e3, serving_.lease_ttl_s);
    *pinned = serving_.store->pin(asked_.space, asked_.keys, ttl_s, seconds_now(), connection.node);
    connection.lease = pinned->lease;
    connection.ends_at = pinned->expires_at;
    serving_.counters.leases_given += pinned->lease != 0;
    serving_.counters.leases_held += pinned->lease != 0;
    if (pinned->lease != 0 || pinned->considered == asked_.keys.size()) return true;
    ++serving_.counters.refused;
    send_answer(connection, error_frame("busy", "this peer holds as much as it may"), {});
    return false;
}

// False: as much is being sent as may be. The reader has been told, and nothing is held for it.
bool ServerThread::afford(Connection& connection, const store::Pinned& pinned) {
    const uint64_t bytes = bytes_of(pinned);
    if (bytes == 0 || serving_.may_send(bytes)) return true;
    release(connection);
    send_answer(connection, error_frame("busy", "this node sends as much as it may (transport.serve_max)"), {});
    return false;
}

void ServerThread::answer_get(Connection& connection) {
    ++serving_.counters.gets;
    connection.asked_at = seconds_now();
    store::Pinned pinned;
    if (!hold(connection, &pinned) || !afford(connection, pinned)) return;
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
    send_answer(connection, std::move(header), std::move(runs), block_bytes);
}

void ServerThread::send_answer(Connection& connection, std::string header, std::vector<FileRun> runs, uint64_t block_bytes) {
    // Without a lease nothing can go stale, but who does not read must not keep the answer for ever either.
    if (connection.lease == 0) connection.ends_at = seconds_now() + serving_.lease_ttl_s;
    check_at_ = std::min(check_at_, connection.ends_at);
    connection.block_bytes = block_bytes;
    const int file = serving_.by_reference ? serving_.file : -1;
    connection.answer.emplace(connection.fd, std::move(header), file, serving_.mapping, std::move(runs));
}

// A reader that breaks an answer off keeps the blocks that it has received, so they count too.
void ServerThread::count_answer(Connection& connection) {
    serving_.counters.bytes_served += connection.answer->bytes();
    if (connection.block_bytes != 0) serving_.counters.blocks_served += connection.answer->bytes() / connection.block_bytes;
    connection.answer.reset();
}

// Never in the middle of an answer: nothing is received or taken from the inbox while one is on its way.
ServerThread::Next ServerThread::reject(Connection& connection, const char* why) {
    ++serving_.counters.protocol_errors;
    serving_.tell(connection.node, why);
    say_last(connection.fd, "protocol", why);
    return Next::end;
}

void ServerThread::release(Connection& connection) {
    if (connection.lease == 0) return;
    serving_.store->release(connection.lease, seconds_now(), connection.node);
    connection.lease = 0;
    connection.ends_at = kNever;
    --serving_.counters.leases_held;
}

bool ServerThread::arm(uint64_t id, Connection& connection, uint32_t events) {
    if (events == connection.armed) return true;
    epoll_event event{};
    event.events = connection.armed = events;
    event.data.u64 = id;
    return epoll_ctl(epoll_, EPOLL_CTL_MOD, connection.fd, &event) == 0;
}

// `abruptly`: what lies in the socket queue is by reference, and under a lease no longer: it is not sent either.
void ServerThread::end(uint64_t id, Connection& connection, bool abruptly) {
    if (connection.answer) count_answer(connection);
    if (abruptly) {
        ++serving_.counters.cut_off;
        const linger at_once{1, 0};
        setsockopt(connection.fd, SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
    }
    close(connection.fd);  // and with that it leaves the epoll set
    release(connection);
    connections_.erase(id);
    --serving_.active;
}

// Ends what is over its time, and finds the next.
void ServerThread::sweep() {
    const double now = seconds_now();
    check_at_ = kNever;
    for (auto it = connections_.begin(); it != connections_.end();) {
        const uint64_t id = it->first;
        Connection& connection = it->second;
        ++it;  // end() erases the entry
        if (connection.ends_at > now) {
            check_at_ = std::min(check_at_, connection.ends_at);
        } else if (connection.answer) {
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
    for (const Incoming& in : incoming_) close(in.fd), --serving_.active;
    incoming_.clear();
}

}  // namespace p2pkv
