// NCCL's collectives, sends and receives. An aborted operation leaves garbage in its output.
#include <bit>

#include "launch.h"

namespace {

enum { SUM, PRODUCT, MAX, MIN, AVERAGE };
constexpr size_t SIZE_OF[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

struct Bfloat16 {
  uint16_t bits;
  Bfloat16(float x) : bits((std::bit_cast<uint32_t>(x) + 0x8000) >> 16) {}
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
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

// NCCL chooses the algorithm by the size and the hardware (src/graph/tuning.cc). These limits are the emulator's
// own. They ensure that one collective never connects the algorithms of all sizes.
string algorithm_for(size_t num, const char* when_small) {
  return num <= 64 << 10 ? when_small : num <= 4 << 20 ? "ring" : "nvls";
}

int collective(Comm* comm, Stream* stream, char* out, size_t num, string algorithm, std::function<void()> kernel) {
  return submit({Operation::COLLECTIVE, comm, stream, out, num, -1, algorithm, kernel});
}

// Return a kernel that reduces the inputs of all ranks. With a null `out`, this rank only contributes.
auto reduction(const char* in, size_t stride, char* out, size_t count, int type, int op, Comm* comm) {
  return [=, num = count * SIZE_OF[type]] {
    std::vector<char> parts(num * comm->size);
    comm->collectives.exchange(in, stride, parts.data(), num);
    if (out) COMBINE[type](parts.data(), out, count, op, comm->size);
  };
}

}  // namespace

extern "C" {

int ncclSend(const char* in, size_t count, int type, int peer, Comm* comm, Stream* stream) {
  return submit({Operation::SEND, comm, stream, const_cast<char*>(in), count * SIZE_OF[type], peer});
}

int ncclRecv(char* out, size_t count, int type, int peer, Comm* comm, Stream* stream) {
  return submit({Operation::RECEIVE, comm, stream, out, count * SIZE_OF[type], peer});
}

int ncclAllReduce(const char* in, char* out, size_t count, int type, int op, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  return collective(comm, stream, out, num, algorithm_for(num, "tree"), reduction(in, 0, out, count, type, op, comm));
}

int ncclReduce(const char* in, char* out, size_t count, int type, int op, int root, Comm* comm, Stream* stream) {
  if (comm && comm->rank != root) out = nullptr;
  size_t num = count * SIZE_OF[type];
  return collective(comm, stream, out, num, "ring", reduction(in, 0, out, count, type, op, comm));
}

int ncclReduceScatter(const char* in, char* out, size_t count, int type, int op, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  return collective(comm, stream, out, num, algorithm_for(num, "pat"), reduction(in, num, out, count, type, op, comm));
}

int ncclAllGather(const char* in, char* out, size_t count, int type, Comm* comm, Stream* stream) {
  if (!comm) return INVALID_ARGUMENT;
  size_t num = count * SIZE_OF[type];
  auto kernel = [=] { comm->collectives.exchange(in, 0, out, num); };
  return collective(comm, stream, out, num * comm->size, algorithm_for(num, "pat"), kernel);
}

// NCCL turns this collective into sends and receives (src/enqueue.cc, taskAppend).
int ncclAlltoAll(const char* in, char* out, size_t count, int type, Comm* comm, Stream* stream) {
  if (!comm) return INVALID_ARGUMENT;
  size_t num = count * SIZE_OF[type];
  ncclGroupStart();
  for (int peer = 0; peer < comm->size; peer++) {
    ncclSend(in + peer * num, count, type, peer, comm, stream);
    ncclRecv(out + peer * num, count, type, peer, comm, stream);
  }
  return ncclGroupEnd();
}

int ncclBroadcast(const char* in, char* out, size_t count, int type, int root, Comm* comm, Stream* stream) {
  size_t num = count * SIZE_OF[type];
  return collective(comm, stream, out, num, "ring", [=] {
    for (int peer = 0; comm->rank == root && peer < comm->size; peer++) comm->collectives.send(peer, in, num);
    comm->collectives.receive(root, out, num);
  });
}

int ncclBcast(char* bytes, size_t count, int type, int root, Comm* comm, Stream* stream) {
  return ncclBroadcast(bytes, bytes, count, type, root, comm, stream);
}

}
