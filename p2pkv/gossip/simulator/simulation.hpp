// A deterministic simulation of a cell under virtual time: the same seed always gives the same run.
//
// It runs the production core (../core) and simulates the clocks, network and processes. Frames are lost, duplicated,
// reordered and corrupted (a corrupted frame is dropped, as it would fail authentication). Messages are delayed by the
// NIC's bandwidth. Processes stall, crash, leave and restart, sometimes with an outdated epoch.
//
// After every event, the simulator compares the affected node's visible entries with the owners' true history.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <queue>
#include <cstring>
#include <string>
#include <unordered_map>
#include <vector>

#include "../core/gossip.hpp"
#include "sets.hpp"

namespace p2pkv::sim {

using gossip::Gossip;
using gossip::Incarnation;
using gossip::NodeId;
using gossip::Payload;

struct Options {
  std::uint32_t nodes = 8;
  std::uint64_t seed = 1;
  double loss = 0;            // fraction of frames lost
  double doubled = 0;
  double corrupt = 0;
  double latency_s = 0.0005;  // one way, typical
  double late = 0.01;         // fraction of frames with ten times the latency
  double changes_per_s = 0;   // ownership changes per node
  std::uint32_t seeds = 3;    // the first `seeds` nodes are every node's seeds
  bool whole_sets = true;     // store full sets and replay windows, which is feasible only in small cells
  double tampered = 0;            // fraction of relayed deltas and snapshots whose keys are altered
  bool long_cards = false;    // every second node's metadata is too large for a frame
  std::uint32_t recorded = 0;  // number of frames kept for simulated replays
  gossip::Settings settings;
};

/// What one incarnation of a node has published, by sequence number.
struct History {
  std::vector<std::uint64_t> checksums{0};
  std::vector<std::size_t> ends{0};  // size of `changes` after each delta
  std::vector<std::pair<std::uint64_t, std::uint32_t>> changes;  // key, tier
  struct Batch {
    std::vector<float> born;
    std::uint32_t left = 0;
  };
  std::vector<Batch> batches{1};
  double ended_at = gossip::kNever;
};

#define P2PKV_SIM_RESULTS(X) \
  X(events) X(frames) X(frame_bytes) X(message_bytes) X(useful_bytes) X(checks) X(false_marks) X(marks) X(pair_seconds)

inline constexpr std::size_t kViolationsMax = 20;

struct Results {
  std::uint64_t events = 0, frames = 0, frame_bytes = 0, message_bytes = 0, useful_bytes = 0;
  std::uint64_t checks = 0, false_marks = 0, marks = 0;
  double pair_seconds = 0;
  std::vector<float> visible_ms;      // time until each change was visible on all nodes
  std::vector<std::string> violations;
};

class Simulation {
 public:
  explicit Simulation(const Options& options);
  ~Simulation();
  Simulation(const Simulation&) = delete;
  Simulation& operator=(const Simulation&) = delete;

  double now() const { return now_; }
  void run(double seconds);
  bool failed() const { return !results.violations.empty(); }

  // fault injection and workload
  void start(std::uint32_t i);            // starts a new incarnation with the next epoch
  void restore(std::uint32_t i);          // restarts with an older epoch, as from a restored state directory
  void crash(std::uint32_t i);
  void leave(std::uint32_t i);
  void stall(std::uint32_t i, double seconds);
  void cut(std::uint32_t from, std::uint32_t to);  // one way
  void heal();
  void write(std::uint32_t i, std::uint32_t changes, bool removals);
  void set_changes_per_s(double rate) { options_.changes_per_s = rate; }
  void chaos(std::uint32_t steps);
  void quiet();                           // ends the injected faults, except up to 10% loss, and starts all nodes
  void measure(bool on) { measuring_ = on; }
  void replay_recorded();

  /// Returns the seconds from a node's crash until the last peer marked it unreachable, or -1 if one still has not.
  double known_after(std::uint32_t i) const;
  /// Returns how many other nodes consider node `i` alive.
  std::uint32_t shown_by(std::uint32_t i) const;
  /// Returns whether every node has an exact replica of every other. If not, `why` describes the first difference.
  bool converged(std::string* why = nullptr) const;
  std::uint64_t digest() const { return trace_; }  // a hash of all events, for checking determinism
  gossip::Counts counts() const;
  std::vector<std::size_t> alive_by_node() const;
  const Options& options() const { return options_; }
  Results results;

 private:
  struct Node;
  struct Packet {
    Payload payload;
    Incarnation from;
    std::uint32_t source;
    std::uint64_t counter;
    std::uint32_t uses;
    bool message;
  };
  enum class Kind : std::uint8_t { kFrame, kMessage, kTimer, kStart, kResume };
  struct Event {
    double at;
    std::uint32_t order;
    std::uint32_t node;
    std::uint32_t what;  // the packet's index in flights_, or the node's generation
    Kind kind;
    bool operator>(const Event& other) const { return at != other.at ? at > other.at : order > other.order; }
  };

  void push(double at, std::uint32_t node, Kind kind, std::uint32_t what);
  void handle(const Event& event);
  void arrive(std::uint32_t node, std::uint32_t flight);
  void deliver(Node& node, const Packet& flight);
  void timer(Node& node);
  void drain(Node& node);
  void arm(Node& node);
  void begin(std::uint32_t i, std::uint32_t epoch);
  void send_frame(Node& node, const gossip::FrameOut& out);
  void send_message(Node& node, const gossip::MessageOut& out);
  void release(std::uint32_t flight);
  std::uint32_t new_packet(Payload payload, Node& node, bool message);
  std::uint32_t node_at(const std::string& address) const;
  bool is_cut(std::uint32_t from, std::uint32_t to) const;
  Payload tamper(const Payload& payload);
  void check(Node& node, std::uint32_t slot);
  void check_dead(Node& node);
  void observe(Node& node, std::uint32_t slot);
  void on_core_event(Node& node, const gossip::Event& event);
  void violation(const std::string& text);
  void account();
  double latency();
  bool healthy_pair(const Node& reader, const Node& owner) const;
  Node* owner_of(NodeId id) const;

  Options options_;
  gossip::Random random_;
  double now_ = 1'000.0;
  std::uint32_t order_ = 0;
  std::priority_queue<Event, std::vector<Event>, std::greater<>> queue_;
  std::vector<std::unique_ptr<Node>> nodes_;
  std::unordered_map<std::string, std::uint32_t> by_address_;
  std::unordered_map<NodeId, std::uint32_t> by_id_;
  std::vector<Packet> flights_;
  std::vector<std::uint32_t> free_flights_;
  std::unordered_map<Incarnation, std::unique_ptr<History>, gossip::IncarnationHash> histories_;
  std::vector<bool> cuts_;
  bool any_cut_ = false;
  std::vector<double> cut_until_;
  bool measuring_ = false;
  bool calm_ = false;
  std::uint64_t trace_ = 0;
  std::uint32_t healthy_ = 0;
  double accounted_at_ = 0;
  std::vector<std::uint32_t> recorded_;  // packets kept for replaying
};

/// Returns options for a cell of two to seven nodes, with fault rates chosen by the seed.
Options small_chaos(std::uint64_t seed);
/// Runs random faults followed by a fault-free period. Returns the violated invariant, or an empty string.
std::string run_chaos(Simulation& cell);

}  // namespace p2pkv::sim
