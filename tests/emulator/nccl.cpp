// The part of NCCL that torch calls, for the processes of one host. Each message is a file.
//
// It is as unforgiving as NCCL can be: no rank is notified when a peer dies, an aborted collective leaves
// garbage in its tensor, and using a freed communicator terminates the process.
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstring>
#include <fstream>
#include <random>
#include <set>
#include <string>
#include <vector>

#include "stream.h"

namespace {

using std::string, std::to_string;

enum { SUCCESS = 0, INVALID_USAGE = 5, REMOTE_ERROR = 6, IN_PROGRESS = 7 };
enum { SUM, PRODUCT, MAX, MIN, AVERAGE };
constexpr size_t SIZE_OF[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

struct Id { char name[128]; };
struct Config { size_t size; unsigned magic, version; int blocking; };
struct Aborted {};

struct Bfloat16 {
  uint16_t bits;
  Bfloat16(float x) : bits((std::bit_cast<uint32_t>(x) + 0x8000) >> 16) {}
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

[[noreturn]] void crash(const char* why) {
  fprintf(stderr, "emulated NCCL: %s\n", why);
  abort();
}

// A test injects a fault into one process by creating a file, which is then removed.
bool is_ordered(string fault) {
  return unlink((getenv("EMULATED_NETWORK") + ("/" + fault) + "." + to_string(getpid())).c_str()) == 0;
}

struct Comm {
  string name;
  int rank, size;
  std::vector<int> num_sent = std::vector<int>(size), num_received = std::vector<int>(size);
  std::atomic<int> state = IN_PROGRESS;
  std::atomic<bool> aborted = false, freed = false;
  Done last;  // its operations run one after the other, whatever their streams
  int num_splits = 0;

  Comm& used() {
    if (freed) crash("a communicator is used after it was freed");
    return *this;
  }

  string path(int from, int to, int number) {
    return name + "." + to_string(from) + "." + to_string(to) + "." + to_string(number);
  }

  void send(int to, const char* bytes, size_t num) {
    if (aborted) throw Aborted();
    string file = path(rank, to, num_sent[to]++), draft = file + "~";
    std::ofstream(draft).write(bytes, num);
    rename(draft.c_str(), file.c_str());
  }

  void receive(int from, char* bytes, size_t num) {
    string file = path(from, rank, num_received[from]++);
    for (; access(file.c_str(), F_OK) != 0; usleep(300)) {
      if (aborted) throw Aborted();
      if (is_ordered("break")) state = REMOTE_ERROR;
    }
    std::ifstream in(file);
    if (!in.read(bytes, num) || in.peek() != EOF) crash("the ranks are in different collectives");
    unlink(file.c_str());
  }

  // Each rank gets `num` bytes from every rank; the bytes for the next rank begin `stride` bytes later.
  void exchange(const char* in, size_t stride, char* out, size_t num) {
    for (int peer = 0; peer < size; peer++) send(peer, in + peer * stride, num);
    for (int peer = 0; peer < size; peer++) receive(peer, out + peer * num, num);
  }

  template <class T>
  std::vector<T> gather(T own) {
    std::vector<T> all(size);
    exchange(reinterpret_cast<char*>(&own), 0, reinterpret_cast<char*>(all.data()), sizeof(T));
    return all;
  }

  // Wait for all ranks; two of them on one device of one host are refused.
  void form(size_t place) try {
    auto places = gather(place);
    state = std::set(places.begin(), places.end()).size() == places.size() ? SUCCESS : INVALID_USAGE;
  } catch (Aborted) {
  }
};

template <class T>
void combine(const char* parts, char* out, size_t count, int op, int ranks) {
  auto* in = reinterpret_cast<const T*>(parts);
  for (size_t i = 0; i < count; i++) {
    T x = in[i];
    for (int rank = 1; rank < ranks; rank++) {
      T y = in[rank * count + i];
      x = op == MAX ? std::max(x, y) : op == MIN ? std::min(x, y) : op == PRODUCT ? T(x * y) : T(x + y);
    }
    reinterpret_cast<T*>(out)[i] = op == AVERAGE ? T(x / ranks) : x;
  }
}

constexpr decltype(&combine<float>) COMBINE[] = {
    combine<int8_t>,   combine<uint8_t>,  combine<int32_t>, combine<uint32_t>, combine<int64_t>,
    combine<uint64_t>, combine<_Float16>, combine<float>,   combine<double>,   combine<Bfloat16>};

int launch(Comm* comm, Stream* stream, char* out, size_t num, std::function<void()> kernel) {
  if (comm->used().state != SUCCESS || comm->aborted) return INVALID_USAGE;
  // Release the previous operation; otherwise a chain of all past operations would stay alive.
  comm->last = stream_of(stream).add([=, before = comm->last]() mutable {
    if (before.valid()) before.wait();
    before = {};
    try {
      kernel();
    } catch (Aborted) {
      std::fill_n(out, num, 77);
    }
  });
  return SUCCESS;
}

int reduce(const char* in, size_t stride, char* out, size_t count, int type, int op, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  return launch(comm, stream, out, num, [=] {
    std::vector<char> parts(num * comm->size);
    comm->exchange(in, stride, parts.data(), num);
    COMBINE[type](parts.data(), out, count, op, comm->size);
  });
}

int create(Comm** made, string name, int rank, int size, bool blocks) {
  if (is_ordered("die-while-forming")) _exit(9);
  const char* host = getenv("NCCL_HOSTID");
  size_t place = std::hash<string>()(device_name() + "@" + (host ? host : ""));
  Comm* comm = *made = new Comm{name, rank, size};
  if (blocks) return comm->form(place), comm->state;
  std::thread([=] { comm->form(place); }).detach();
  return IN_PROGRESS;
}

// Within a group all sends come before the first receive, which would wait.
thread_local int depth = 0;
thread_local std::vector<std::function<int()>> receives;

}  // namespace

extern "C" {

// -- communicators

int ncclGetUniqueId(Id* id) {
  snprintf(id->name, sizeof id->name, "%s/%d-%u", getenv("EMULATED_NETWORK"), getpid(), std::random_device()());
  return SUCCESS;
}

int ncclCommInitRank(Comm** comm, int size, Id id, int rank) { return create(comm, id.name, rank, size, true); }

int ncclCommInitRankConfig(Comm** comm, int size, Id id, int rank, Config* config) {
  return create(comm, id.name, rank, size, config->blocking != 0);
}

int ncclCommSplit(Comm* comm, int color, int key, Comm** part, Config*) {
  if (comm->used().last.valid()) comm->last.wait();
  std::array own = {color, key, comm->rank};
  int rank = 0, size = 0;
  for (auto other : comm->gather(own))
    if (other[0] == color) size++, rank += other < own;
  string name = comm->name + "-" + to_string(comm->num_splits++) + "-" + to_string(color);
  *part = nullptr;
  return color < 0 ? SUCCESS : create(part, name, rank, size, true);
}

int ncclCommGetAsyncError(Comm* comm, int* state) { return *state = comm->used().state, SUCCESS; }
int ncclCommCount(Comm* comm, int* size) { return *size = comm->used().size, SUCCESS; }
int ncclCommUserRank(Comm* comm, int* rank) { return *rank = comm->used().rank, SUCCESS; }
int ncclCommRegister(Comm*, void* buffer, size_t, void** handle) { return *handle = buffer, SUCCESS; }
int ncclCommDeregister(Comm*, void*) { return SUCCESS; }

int ncclCommFinalize(Comm* comm) {
  if (Done last = comm->used().last; last.valid()) last.wait();
  return SUCCESS;
}

int ncclCommDestroy(Comm* comm) { return ncclCommFinalize(comm), comm->freed = true, SUCCESS; }
int ncclCommAbort(Comm* comm) { return comm ? comm->used().aborted = true, ncclCommDestroy(comm) : SUCCESS; }

// -- collectives

int ncclGroupStart() { return depth++, SUCCESS; }

int ncclGroupEnd() {
  if (--depth > 0) return SUCCESS;
  int worst = SUCCESS;
  for (auto& receive : receives) worst = std::max(worst, receive());
  receives.clear();
  return worst;
}

int ncclSend(const char* in, size_t count, int type, int peer, Comm* comm, Stream* stream) {
  return launch(comm, stream, nullptr, 0, [=] { comm->send(peer, in, count * SIZE_OF[type]); });
}

int ncclRecv(char* out, size_t count, int type, int peer, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  ncclGroupStart();
  stream = &stream_of(stream);
  receives.push_back([=] { return launch(comm, stream, out, num, [=] { comm->receive(peer, out, num); }); });
  return ncclGroupEnd();
}

int ncclAllReduce(const char* in, char* out, size_t count, int type, int op, Comm* comm, Stream* stream) {
  return reduce(in, 0, out, count, type, op, comm, stream);
}

int ncclReduceScatter(const char* in, char* out, size_t count, int type, int op, Comm* comm, Stream* stream) {
  return reduce(in, count * SIZE_OF[type], out, count, type, op, comm, stream);
}

int ncclAllGather(const char* in, char* out, size_t count, int type, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  return launch(comm, stream, out, num * comm->size, [=] { comm->exchange(in, 0, out, num); });
}

int ncclAlltoAll(const char* in, char* out, size_t count, int type, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  return launch(comm, stream, out, num * comm->size, [=] { comm->exchange(in, num, out, num); });
}

int ncclBroadcast(const char* in, char* out, size_t count, int type, int root, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  return launch(comm, stream, out, num, [=] {
    for (int peer = 0; comm->rank == root && peer < comm->size; peer++) comm->send(peer, in, num);
    comm->receive(root, out, num);
  });
}

int ncclBcast(char* bytes, size_t count, int type, int root, Comm* comm, Stream* stream) {
  return ncclBroadcast(bytes, bytes, count, type, root, comm, stream);
}

}
