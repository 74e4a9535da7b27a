// An NCCL communicator: its state, and the messages between its ranks. Each message is a file.
#pragma once

#include <algorithm>
#include <atomic>
#include <fstream>
#include <map>
#include <set>

#include "settings.h"
#include "stream.h"

using std::string, std::to_string;
using Clock = std::chrono::steady_clock;
using Milliseconds = std::chrono::milliseconds;

enum { CUDA_ERROR = 1, INTERNAL_ERROR = 3, INVALID_ARGUMENT = 4, INVALID_USAGE = 5, REMOTE_ERROR = 6, IN_PROGRESS = 7 };

struct Aborted {};
struct OutOfMemory {};

[[noreturn]] inline void crash(const char* why) {
  fprintf(stderr, "emulated NCCL: %s\n", why);
  abort();
}

struct Comm;

// An ordered stream of messages between each pair of ranks. One thread at a time uses a channel.
struct Channel {
  Comm& comm;
  string name;
  bool can_break;  // whether an injected network error affects this channel
  std::map<int, int> num_sent, num_received;

  string send(int to, const char* bytes, size_t num);
  void receive(int from, char* bytes, size_t num);
  void wait_until_received(const string& message);

  // Each rank gets `num` bytes from every rank; the bytes for the next rank begin `stride` bytes later.
  void exchange(const char* in, size_t stride, char* out, size_t num);

  template <class T>
  std::vector<T> gather(T own);

 private:
  string path(int from, int to, int number);
  void check();
  void wait_until(const string& file, bool exists);
};

struct Comm {
  string name;
  int rank, size, device;
  bool blocking;

  std::atomic<int> state = IN_PROGRESS, network_error = SUCCESS;
  std::atomic<bool> aborted = false, revoked = false, finalized = false, freed = false;

  Done job;                                // the latest call that runs on one of NCCL's own threads
  std::atomic<bool> job_is_linked = false;  // whether ncclCommGetAsyncError has yet to release that job
  Done last;                               // its kernels run one after the other, whatever their streams
  std::set<string> connected;              // the algorithms and the point-to-point directions
  std::map<string, int> num_launched;
  Clock::time_point proxies_started;
  string host = getenv("NCCL_HOSTID") ?: "";
  int proxy = -1;  // the locked file that keeps the aborts of this host's other ranks waiting
  int num_splits = 0;
  std::atomic<long> memory = 0;
  Comm* parent = nullptr;  // set while a split forms this communicator

  Channel bootstrap{*this, "bootstrap", false}, pair_setup{*this, "setup", false};
  Channel collectives{*this, "collectives", true}, pairs{*this, "pairs", true};

  Comm& used() {
    if (freed) crash("a communicator is used after it was freed");
    return *this;
  }

  // NCCL allocates its buffers with CUDA's own calls, so torch's cache does not make room (src/include/alloc.h).
  void allocate() {
    long bytes = long(setting("EMULATED_NCCL_BUFFERS_MB", 128)) << 20;
    if (!take_memory(device, bytes)) throw OutOfMemory();
    memory += bytes;
  }

  void check_abort() {
    if (aborted || (parent && parent->aborted)) throw Aborted();
  }

  void sleep(Milliseconds time) {
    for (auto end = Clock::now() + time; check_abort(), Clock::now() < end;)
      std::this_thread::sleep_until(std::min(end, Clock::now() + Milliseconds(5)));
  }

  string describe() const {
    return "communicator " + name + " (" + (blocking ? "blocking" : "non-blocking") + ", rank " + to_string(rank) +
           " of " + to_string(size) + ")";
  }
};

inline string Channel::path(int from, int to, int number) {
  return shared_file(comm.name + "." + name + "." + to_string(from) + "." + to_string(to) + "." + to_string(number));
}

// After a network error NCCL's proxy thread records the error and stops (src/proxy.cc). The kernel then waits
// until the communicator is aborted.
inline void Channel::check() {
  comm.check_abort();
  if (!can_break || comm.size == 1) return;
  if (is_injected("break") || (!comm.blocking && is_injected("break-nonblocking"))) comm.network_error = REMOTE_ERROR;
  while (comm.network_error) comm.sleep(Milliseconds(1000));
}

inline void Channel::wait_until(const string& file, bool exists) {
  for (int us = 100; (access(file.c_str(), F_OK) == 0) != exists; us = std::min(us + us / 4, 3000)) check(), usleep(us);
}

inline string Channel::send(int to, const char* bytes, size_t num) {
  check();
  string file = path(comm.rank, to, num_sent[to]++), draft = file + "~";
  std::ofstream(draft).write(bytes, num);
  rename(draft.c_str(), file.c_str());
  return file;
}

inline void Channel::receive(int from, char* bytes, size_t num) {
  check();
  string file = path(from, comm.rank, num_received[from]++);
  wait_until(file, true);
  std::ifstream in(file);
  if (!in.read(bytes, num) || in.peek() != EOF) crash("the ranks are in different collectives");
  unlink(file.c_str());
}

inline void Channel::wait_until_received(const string& message) { wait_until(message, false); }

inline void Channel::exchange(const char* in, size_t stride, char* out, size_t num) {
  for (int peer = 0; peer < comm.size; peer++) send(peer, in + peer * stride, num);
  for (int peer = 0; peer < comm.size; peer++) receive(peer, out + peer * num, num);
}

template <class T>
std::vector<T> Channel::gather(T own) {
  std::vector<T> all(comm.size);
  exchange(reinterpret_cast<char*>(&own), 0, reinterpret_cast<char*>(all.data()), sizeof(T));
  return all;
}
