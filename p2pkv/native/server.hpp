// The owner's half of the TCP transport: GET -> pin -> send, on a few threads with an epoll set each, without Python.
//
// A connection carries one request at a time. Zero-copy sends keep references to the arena's pages in the socket queue,
// so "sent" does not mean "read": the lease of an answer is held until the reader's RELEASE, its next GET, the
// connection's end or the lease's expiry, whichever comes first. An answer that is not all in the socket when its lease
// expires is cut off: the rest could be another block's bytes.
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

#include "allowance.hpp"
#include "completions.hpp"
#include "requests.hpp"
#include "store.hpp"
#include "transfer.hpp"

namespace p2pkv {

// For the log: what a reader did that the protocol does not allow.
struct ServerEvent {
    uint64_t node;
    std::string text;
};

// Read by any thread at any time.
struct ServerCounters {
    std::atomic<uint64_t> bytes_served{0};         // payload bytes that went into sockets
    std::atomic<uint64_t> blocks_served{0};        // blocks that went out whole
    std::atomic<uint64_t> gets{0};
    std::atomic<uint64_t> refused{0};              // of these, answered "busy" for the reader's own sake
    std::atomic<uint64_t> protocol_errors{0};
    std::atomic<uint64_t> cut_off{0};              // answers whose lease expired before they were sent
    std::atomic<uint64_t> connections_refused{0};  // over the bound
    std::atomic<uint64_t> leases_given{0};
    std::atomic<uint64_t> leases_held{0};          // now
};

// What the threads of a server have in common. `store`, `file` and `mapping` outlive them.
struct Serving {
    store::Store* const store;
    const int file;
    const unsigned char* const mapping;
    const bool by_reference;  // the file may lie in reserved huge pages, which sendfile refuses
    const double lease_ttl_s;
    const size_t connections_max;
    Allowance allowance;
    std::atomic<size_t> active{0};
    std::atomic<size_t> unread{0};  // events nobody has drained yet
    ServerCounters counters{};
    Completions<ServerEvent> events{};

    bool may_send(uint64_t bytes);
    void tell(uint64_t node, const char* text) noexcept;
};

// One thread, and the connections that are its.
class ServerThread {
  public:
    explicit ServerThread(Serving& serving);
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
        std::optional<Send> answer;  // on its way
        uint64_t block_bytes = 0;  // of each block of the answer
        uint64_t lease = 0;
        double asked_at = std::numeric_limits<double>::infinity();  // the last GET
        double ends_at = std::numeric_limits<double>::infinity();  // the lease, or the wait for room for an answer
    };
    struct Incoming {
        int fd;
        uint64_t node;
        bool beyond;  // the bound on connections
    };

    enum class Next { read, write, end, cut };  // what a connection waits for, or how it is over

    void run();
    void take_incoming();
    void refuse(int fd);
    bool end_an_idle_one();
    void sweep();
    void end_all();
    void turn(uint64_t id, Connection& connection);
    Next go_on(Connection& connection);
    Next serve(Connection& connection, unsigned char type, std::string_view body);
    void answer_get(Connection& connection);
    bool hold(Connection& connection, store::Pinned* pinned);
    bool afford(Connection& connection, const store::Pinned& pinned);
    void send_answer(Connection& connection, std::string header, std::vector<FileRun> runs, uint64_t block_bytes = 0);
    void count_answer(Connection& connection);
    Next reject(Connection& connection, const char* why);
    void release(Connection& connection);
    bool arm(uint64_t id, Connection& connection, uint32_t events);
    void end(uint64_t id, Connection& connection, bool abruptly);
    void wake();

    Serving& serving_;
    const int epoll_;
    const int wake_fd_;
    std::atomic<bool> stopping_{false};
    std::mutex mutex_;  // guards incoming_
    std::vector<Incoming> incoming_;

    // The rest is the thread's own.
    std::unordered_map<uint64_t, Connection> connections_;
    uint64_t last_id_ = 0;
    double check_at_ = std::numeric_limits<double>::infinity();  // nothing ends by itself before
    BlocksRequest asked_;
    std::unique_ptr<char[]> received_;
    std::thread thread_;
};


class Server {
  public:
    // `file` and `mapping` are the arena's, valid until stop() has returned; so is the store.
    // `bytes_per_s`: of answers, by this server and whoever asks may_send(); beyond that readers are told "busy". 0: any.
    Server(store::Store* store, int file, const unsigned char* mapping, double lease_ttl_s, size_t connections_max,
           double bytes_per_s = 0, unsigned threads = 1);

    // Serve a connected, non-blocking socket that `node` has introduced itself on; owns it from here on. False:
    // stopped, or full. Then it takes the place of an idle one, or else its reader is told "busy" and it is closed.
    bool add(int fd, uint64_t node);

    // Whether so many bytes may be read from here now, in whatever way; they are counted if so.
    bool may_send(uint64_t bytes) { return serving_.may_send(bytes); }

    // Close every connection, give every lease back, join the threads.
    void stop();

    int fd() const { return serving_.events.fd(); }  // readable when drain() has something
    std::vector<ServerEvent> drain();
    size_t active() const { return serving_.active; }
    const ServerCounters& counters() const { return serving_.counters; }

  private:
    Serving serving_;
    std::atomic<size_t> next_{0};  // whose turn it is to get a connection
    std::vector<std::unique_ptr<ServerThread>> threads_;
};

}  // namespace p2pkv
