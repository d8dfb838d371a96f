// The serving side of the TCP transport. A few threads, each with its own epoll set, pin and send the blocks that GET
// requests name, without Python.
//
// A connection carries one request at a time. Zero-copy sends leave references to arena pages in the socket queue, so a
// response's lease is held until the reader's RELEASE or next GET, the connection's end, or the lease's expiry. If the
// lease expires before the response is fully sent, the connection is reset, since the slots may hold other blocks.
#pragma once
#include <sys/epoll.h>

#include <atomic>
#include <cstdint>
#include <limits>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <unordered_map>
#include <vector>

#include "completions.hpp"
#include "requests.hpp"
#include "store.hpp"
#include "token_bucket.hpp"
#include "transfer.hpp"

namespace p2pkv {

// A peer's protocol error, or a failure while serving it, to be logged.
struct ServerEvent {
    uint64_t node;
    std::string text;
};

// Server statistics. Any thread may read them at any time.
struct ServerCounters {
    std::atomic<uint64_t> bytes_served{0};         // payload bytes that went into sockets
    std::atomic<uint64_t> blocks_served{0};        // blocks sent completely
    std::atomic<uint64_t> gets{0};
    std::atomic<uint64_t> refused{0};              // requests rejected as "busy" by the lease or bandwidth limit
    std::atomic<uint64_t> protocol_errors{0};
    std::atomic<uint64_t> cut_off{0};              // responses whose lease expired before they were fully sent
    std::atomic<uint64_t> connections_refused{0};  // because of the connection limit
    std::atomic<uint64_t> leases_given{0};
    std::atomic<uint64_t> leases_held{0};          // currently
};

// The state shared by a server's threads. `store`, `file` and `mapping` must outlive them.
struct ServerState {
    store::Store* const store;
    const int file;
    const unsigned char* const mapping;
    const bool use_sendfile;  // whether to use sendfile, which does not support hugetlb files
    const double lease_ttl_s;
    const size_t connections_max;
    TokenBucket rate_limit;
    std::atomic<size_t> active{0};
    std::atomic<size_t> unread{0};  // events since the last drain
    ServerCounters counters{};
    Completions<ServerEvent> events{};

    bool may_send(uint64_t bytes);
    void log_error(uint64_t node, const char* text) noexcept;
};

// A server thread and the connections assigned to it.
class ServerThread {
  public:
    explicit ServerThread(ServerState& shared);
    ~ServerThread();
    bool add(int fd, uint64_t node);
    void stop();

  private:
    struct Connection {
        Connection(int fd, uint64_t node) : fd(fd), node(node) {}
        const int fd;
        const uint64_t node;
        uint32_t armed = EPOLLIN;
        Inbox inbox;
        std::optional<Send> response;  // the response being sent
        uint64_t block_bytes = 0;  // the block size of that response
        uint64_t lease = 0;
        double last_get_at = std::numeric_limits<double>::infinity();  // the time of the last GET
        double ends_at = std::numeric_limits<double>::infinity();  // the lease's expiry, or else the send deadline
    };
    struct Incoming {
        int fd;
        uint64_t node;
        bool over_limit;  // whether it exceeds the connection limit
    };

    enum class Next { read, write, end, cut };  // wait to read, wait to write, close, or reset the connection

    void run();
    void take_incoming();
    void refuse(int fd);
    bool close_idle_connection();
    void sweep();
    void end_all();
    void turn(uint64_t id, Connection& connection);
    Next advance(Connection& connection);
    Next serve(Connection& connection, unsigned char type, std::string_view body);
    void respond_to_get(Connection& connection);
    bool pin_blocks(Connection& connection, store::Pinned* pinned);
    bool charge_bandwidth(Connection& connection, const store::Pinned& pinned);
    void send_response(Connection& connection, std::string header, std::vector<FileRun> runs, uint64_t block_bytes = 0);
    void count_response(Connection& connection);
    Next reject(Connection& connection, const char* why);
    void release(Connection& connection);
    bool arm(uint64_t id, Connection& connection, uint32_t events);
    void end(uint64_t id, Connection& connection, bool abruptly);
    void wake();

    ServerState& shared_;
    const int epoll_;
    const int wake_fd_;
    std::atomic<bool> stopping_{false};
    std::mutex mutex_;  // guards incoming_
    std::vector<Incoming> incoming_;

    // Only the server thread accesses the remaining fields.
    std::unordered_map<uint64_t, Connection> connections_;
    uint64_t last_id_ = 0;
    double check_at_ = std::numeric_limits<double>::infinity();  // the earliest deadline of any connection
    BlocksRequest request_;
    std::unique_ptr<char[]> received_;
    std::thread thread_;
};

class Server {
  public:
    // `store`, and the arena's `file` and `mapping`, must stay valid until stop() has returned. `bytes_per_s` limits this
    // server's responses together with callers of may_send(); above it readers get "busy". 0 means no limit.
    Server(store::Store* store, int file, const unsigned char* mapping, double lease_ttl_s, size_t connections_max,
           double bytes_per_s = 0, unsigned threads = 1);

    // Take ownership of a connected, non-blocking socket on which `node` has completed the handshake. Returns false if the
    // server is stopped or full. A full server replaces an idle connection, or else sends "busy" and closes the socket.
    bool add(int fd, uint64_t node);

    // Return whether these bytes may be sent now, by any transport, and if so charge them to the bandwidth limit.
    bool may_send(uint64_t bytes) { return shared_.may_send(bytes); }

    // Close all connections, release their leases, and join the threads.
    void stop();

    int fd() const { return shared_.events.fd(); }  // readable when drain() has something
    std::vector<ServerEvent> drain();
    size_t active() const { return shared_.active; }
    const ServerCounters& counters() const { return shared_.counters; }

  private:
    ServerState shared_;
    std::atomic<size_t> next_{0};  // assigns connections to threads round-robin
    std::vector<std::unique_ptr<ServerThread>> threads_;
};

}  // namespace p2pkv
