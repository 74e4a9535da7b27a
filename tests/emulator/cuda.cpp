// The part of the CUDA runtime that torch calls. Device memory is host memory, on which kernels.py computes.
#include <atomic>
#include <cstdlib>
#include <cstring>
#include <map>
#include <sstream>
#include <utility>
#include <vector>

#include "order.h"
#include "rules.h"
#include "stream.h"

namespace {

enum { OUT_OF_MEMORY = 2, NOT_INITIALIZED = 3, INVALID_DEVICE = 101, NO_KERNEL = 209, NOT_READY = 600, ASSERTION = 710 };
enum { WAITS, TO_HOST, TO_DEVICE, BESIDE };  // the costs that control.py reads
enum { PAGEABLE, PINNED, DEVICE };
enum { GLOBAL, THREAD_LOCAL, RELAXED };  // the modes of a graph capture
constexpr size_t MEMORY = size_t(16) << 30;  // The host commits only the pages that are written.

struct Block { size_t size; int kind, device; };
struct Event { Progress progress; Done done; bool was_queried = false; };
struct Capture { int thread, mode, device; unsigned long long id; };
struct PointerAttributes { int kind, device; const void *on_device, *on_host; };
struct Properties { char name[256], uuid[32]; size_t memory; char unused[64]; int major, minor; };

// Never freed: torch still makes calls while the process exits.
auto& lock = *new std::recursive_mutex;
auto& blocks = *new std::map<const char*, Block, std::greater<>>;
auto& streams = *new std::map<int, std::vector<Stream*>>;
auto& used_memory = *new std::map<int, long>;
auto& captures = *new std::map<Stream*, Capture>;
thread_local int current_device = 0, last_error = SUCCESS, capture_mode = GLOBAL;
std::atomic<long> costs[4];
std::atomic<int> initialized_in = 0;  // the process that has made the first call
std::atomic<int> failure = SUCCESS, noticed_failure = SUCCESS;
std::atomic<unsigned long> contexts = 0;  // one bit for each device

std::vector<std::string> visible() {
  std::istringstream told(getenv("CUDA_VISIBLE_DEVICES"));
  std::vector<std::string> names;
  for (std::string name; getline(told, name, ',');) names.push_back(name);
  return names;
}

int num_devices() { return visible().size(); }

// Any call initializes the runtime, after which a forked child cannot use it (torch's notes on multiprocessing).
int fork_error(const char* name) {
  if (int first = 0; initialized_in.compare_exchange_strong(first, getpid()) || first == getpid()) return SUCCESS;
  report("fork", "it calls " + string(name) + ", but was forked after CUDA's initialization.");
  return last_error = NOT_INITIALIZED;
}

#define REFUSE_AFTER_FORK if (int error = fork_error(__func__)) return error

// After cudaErrorAssert, a process cannot use its device again. Launches are asynchronous, so the emulator reveals
// the error at the next wait or query.
#define REFUSE_IF_UNUSABLE REFUSE_AFTER_FORK; if (noticed_failure) return last_error = noticed_failure

int finish_wait(const Progress& progress) {
  host_sees(progress);
  return noticed_failure = failure.load();
}

// Since CUDA 12, selecting a device creates its context, and so does any call that works on the current device.
// A context takes hundreds of megabytes from the rank that trains there.
void need_context() {
  if (contexts.fetch_or(1ul << current_device) >> current_device & 1) return;
  if (int own = setting("LOCAL_RANK", current_device) % num_devices(); own != current_device)
    report("context", "it trains on GPU " + to_string(own) + ", and creates a context on GPU " + to_string(current_device) + ".");
}

// The documentation of cudaThreadExchangeStreamCaptureMode says when a thread may not make "potentially unsafe"
// calls. Such a call fails, and it invalidates the capture. No mode allows synchronizing the capturing device.
void unsafe_call(const string& name, bool on_all_streams = false) {
  string culprit;
  {
    std::lock_guard held(lock);
    for (auto& [stream, capture] : captures) {
      bool is_own = capture.thread == gettid();
      bool forbids = is_own ? capture.mode != RELAXED && capture_mode != RELAXED : capture.mode == GLOBAL && capture_mode == GLOBAL;
      if (forbids || (on_all_streams && capture.device == current_device)) culprit = is_own ? "the same" : "another";
    }
  }
  if (!culprit.empty()) report("capture", "a thread calls " + name + " while " + culprit + " thread captures a graph.");
}

std::vector<Stream*>& own_streams() {
  auto& own = streams[current_device];
  if (own.empty()) own.push_back(new Stream);
  return own;
}

int allocate(void** pointer, size_t size, int kind) {
  REFUSE_IF_UNUSABLE;
  need_context();
  unsafe_call(kind == DEVICE ? "cudaMalloc" : "cudaHostAlloc");
  std::lock_guard held(lock);
  if (kind == DEVICE && !take_memory(current_device, size)) return last_error = OUT_OF_MEMORY;
  *pointer = aligned_alloc(512, (size + 511) / 512 * 512);
  blocks[static_cast<char*>(*pointer)] = {size, kind, current_device};
  return SUCCESS;
}

Block block_of(const void* pointer) {
  std::lock_guard held(lock);
  auto found = blocks.lower_bound(static_cast<const char*>(pointer));
  return found != blocks.end() && pointer < found->first + found->second.size ? found->second : Block{};
}

Event recorded(Event* event) {
  std::lock_guard held(lock);
  return *event;
}

// The progress is read first, so that it claims no work that another thread adds meanwhile.
Event end_of(Stream* stream) { return {progress_of(stream_of(stream)), stream_of(stream).last()}; }

int wait_on_host(const Event& event) {
  costs[WAITS]++;
  wait_for(event.done);
  return finish_wait(event.progress);
}

void count_copy(Stream* stream, bool to_host, size_t size) { costs[stream ? BESIDE : to_host ? TO_HOST : TO_DEVICE] += size; }

template <class T, class V>
int answer(T* place, V value) {
  if (place) *place = value;
  return SUCCESS;
}

}  // namespace

Stream& stream_of(Stream* handle) {
  std::lock_guard held(lock);
  return handle ? *handle : *own_streams()[0];
}

std::string device_name() { return visible()[current_device]; }

int device_index() { return current_device; }

bool take_memory(int device, long size) {
  std::lock_guard held(lock);
  return used_memory[device] + size <= long(MEMORY) && (used_memory[device] += size, true);
}

std::vector<Done> work_on(int device) {
  std::lock_guard held(lock);
  std::vector<Done> work;
  for (Stream* stream : streams[device]) work.push_back(stream->last());
  return work;
}

Progress progress_on(int device) {
  std::lock_guard held(lock);
  Progress progress;
  for (Stream* stream : streams[device])
    if (long number = progress_of(*stream)[stream]) progress[stream] = number;
  return progress;
}

extern "C" {

// -- for kernels.py and control.py

long emulated_cost(int kind) { return costs[kind]; }
void emulated_copy(Stream* stream, int to_host, size_t size) { count_copy(stream, to_host, size); }
void emulated_assertion() { failure = ASSERTION; }

// Wait until a kernel may run. The wait counts as a host synchronization only if it is one on a GPU too.
int emulated_wait(int device, Stream* stream, int counts) {
  REFUSE_IF_UNUSABLE;
  int before = std::exchange(current_device, device);
  need_context();
  if (counts) unsafe_call("cudaStreamSynchronize");
  Event end = end_of(stream);
  current_device = before;
  return counts ? wait_on_host(end) : (wait_for(end.done), SUCCESS);
}

void emulated_access(int device, Stream* stream, const void* start, size_t size, int writes, const char* name) {
  if (std::lock_guard held(lock); captures.contains(stream)) return;  // A GPU does not run a kernel that it captures.
  int before = std::exchange(current_device, device);
  record_access(stream_of(stream), start, size, writes, name);
  current_device = before;
}

// Queue a kernel that runs until `emulated_release` is called with the result.
std::promise<void>* emulated_occupy(Stream* stream) {
  auto* end = new std::promise<void>;
  stream_of(stream).add([done = Done(end->get_future())] { done.wait(); });
  return end;
}

void emulated_release(std::promise<void>* end) { end->set_value(), delete end; }

// -- devices

int cudaGetDeviceCount(int* num) { REFUSE_AFTER_FORK; return answer(num, num_devices()); }
int cudaGetDevice(int* device) { REFUSE_AFTER_FORK; return answer(device, current_device); }
int cudaDriverGetVersion(int* version) { return answer(version, 13020); }
int cuDriverGetVersion(int* version) { return cudaDriverGetVersion(version); }
int cudaDeviceGetAttribute(int* value, int, int) { return answer(value, 0); }
int cudaDeviceCanAccessPeer(int* can, int, int) { return answer(can, 0); }
int cudaDeviceGetPCIBusId(char* text, int size, int device) { return snprintf(text, size, "0:%d:0.0", device) < 0; }
int cuDevicePrimaryCtxGetState(int device, unsigned*, int* active) { return answer(active, contexts >> device & 1); }
int cuCtxGetCurrent(void** context) { return answer(context, &lock); }

int cudaSetDevice(int device) {
  REFUSE_AFTER_FORK;
  if (device >= num_devices()) return INVALID_DEVICE;
  return current_device = device, need_context(), SUCCESS;
}

int cudaGetDeviceProperties(Properties* all, int device) {
  REFUSE_AFTER_FORK;
  *all = {"emulated GPU", {}, MEMORY, {}, 8, 0};
  return visible()[device].copy(all->uuid, 16), SUCCESS;
}

int cudaDeviceSynchronize() {
  REFUSE_IF_UNUSABLE;
  need_context();
  unsafe_call("cudaDeviceSynchronize", true);
  costs[WAITS]++;
  Progress progress = progress_on(current_device);
  for (Done& done : work_on(current_device)) wait_for(done);
  return finish_wait(progress);
}

// -- kernels: a kernel that kernels.py has not replaced fails instead of giving a wrong result

int cudaLaunchKernel() { return last_error = NO_KERNEL; }
int __cudaLaunchKernel() { return last_error = NO_KERNEL; }
int cudaPeekAtLastError() { return noticed_failure ? ASSERTION : last_error; }
int cudaGetLastError() { return noticed_failure ? ASSERTION : std::exchange(last_error, SUCCESS); }

// -- memory

int cudaMalloc(void** pointer, size_t size) { return allocate(pointer, size, DEVICE); }
int cudaHostAlloc(void** pointer, size_t size, unsigned) { return allocate(pointer, size, PINNED); }

int cudaMemGetInfo(size_t* free, size_t* all) {
  REFUSE_IF_UNUSABLE;
  need_context();
  std::lock_guard held(lock);
  return answer(free, (*all = MEMORY) - used_memory[current_device]);
}

int cudaFree(char* pointer) {
  REFUSE_IF_UNUSABLE;
  if (pointer) cudaDeviceSynchronize();
  std::lock_guard held(lock);
  if (auto block = blocks.extract(pointer); block && block.mapped().kind == DEVICE)
    take_memory(block.mapped().device, -long(block.mapped().size));
  free(pointer);
  return SUCCESS;
}

int cudaFreeHost(char* pointer) { return cudaFree(pointer); }

int cudaPointerGetAttributes(PointerAttributes* all, const void* pointer) {
  REFUSE_AFTER_FORK;
  Block block = block_of(pointer);
  return answer(all, PointerAttributes{block.kind, block.device, pointer, pointer});
}

int cudaMemcpyAsync(void* to, const void* from, size_t size, int, Stream* handle) {
  REFUSE_IF_UNUSABLE;
  need_context();
  Stream& stream = stream_of(handle);
  int target = block_of(to).kind, source = block_of(from).kind;
  if ((target == DEVICE) != (source == DEVICE)) count_copy(handle, source == DEVICE, size);
  {
    std::lock_guard held(lock);  // No event may be recorded between the accesses and their work.
    if (source != PAGEABLE) record_access(stream, from, size, false, "a copy");
    if (target != PAGEABLE) record_access(stream, to, size, true, "a copy");
    if (target == PINNED && source == DEVICE) copy_late(stream, to, from, size);
    else stream.add([=] { memmove(to, from, size); });
  }
  if (source == PAGEABLE) stream.synchronize();
  return target == PAGEABLE ? wait_on_host(end_of(handle)) : SUCCESS;
}

int cudaMemsetAsync(void* to, int byte, size_t size, Stream* stream) {
  REFUSE_IF_UNUSABLE;
  need_context();
  record_access(stream_of(stream), to, size, true, "cudaMemsetAsync");
  stream_of(stream).add([=] { memset(to, byte, size); });
  return SUCCESS;
}

// -- streams and events

int cudaStreamCreateWithPriority(Stream** stream, unsigned, int) {
  REFUSE_IF_UNUSABLE;
  need_context();
  std::lock_guard held(lock);
  return answer(stream, own_streams().emplace_back(new Stream));
}

int cudaDeviceGetStreamPriorityRange(int* least, int* most) { return answer(least, 0), answer(most, -1); }
int cudaStreamGetPriority(Stream*, int* priority) { return answer(priority, 0); }
int cudaStreamSynchronize(Stream* stream) { return emulated_wait(current_device, stream, 1); }

int cudaStreamQuery(Stream* stream) {
  REFUSE_IF_UNUSABLE;
  unsafe_call("cudaStreamQuery");
  Event end = end_of(stream);
  return is_done(end.done) ? finish_wait(end.progress) : NOT_READY;
}

int cudaStreamWaitEvent(Stream* stream, Event* event, unsigned) {
  REFUSE_IF_UNUSABLE;
  Event end = recorded(event);
  if (!is_done(end.done)) stream_of(stream).add([done = end.done] { done.wait(); });
  return stream_waits(stream_of(stream), end.progress), SUCCESS;
}

int cudaEventCreateWithFlags(Event** event, unsigned) { REFUSE_IF_UNUSABLE; return need_context(), answer(event, new Event); }
int cudaEventDestroy(Event* event) { REFUSE_AFTER_FORK; return delete event, SUCCESS; }
int cudaEventElapsedTime(float* ms, Event*, Event*) { return answer(ms, 1); }

// The emulated kernels end at once, whereas a GPU lags behind its host. An event's first query therefore fails
// unless the host has already seen that work end.
int cudaEventQuery(Event* event) {
  REFUSE_IF_UNUSABLE;
  unsafe_call("cudaEventQuery");
  std::lock_guard held(lock);
  bool lags = !std::exchange(event->was_queried, true) && !has_host_seen(event->progress);
  return is_done(event->done) && !lags ? finish_wait(event->progress) : NOT_READY;
}

int cudaEventRecord(Event* event, Stream* stream) {
  REFUSE_IF_UNUSABLE;
  std::lock_guard held(lock);
  return answer(event, end_of(stream));
}

int cudaEventRecordWithFlags(Event* event, Stream* stream, unsigned) { return cudaEventRecord(event, stream); }

int cudaEventSynchronize(Event* event) {
  REFUSE_IF_UNUSABLE;
  unsafe_call("cudaEventSynchronize");
  return wait_on_host(recorded(event));
}

// -- graphs: a capture only restricts the calls above. Its kernels run at once, and the graph cannot be replayed.

int cudaThreadExchangeStreamCaptureMode(int* mode) { return std::swap(*mode, capture_mode), SUCCESS; }

int cudaStreamBeginCapture(Stream* stream, int mode) {
  static unsigned long long num_captures = 0;
  std::lock_guard held(lock);
  return captures[stream] = {gettid(), mode, current_device, ++num_captures}, SUCCESS;
}

int cudaStreamEndCapture(Stream* stream, void** graph) {
  std::lock_guard held(lock);
  return captures.erase(stream), answer(graph, &captures);
}

int cudaStreamGetCaptureInfo(Stream* stream, int* status, unsigned long long* id, void** graph) {
  std::lock_guard held(lock);
  if (captures.contains(stream)) answer(id, captures[stream].id), answer(graph, &captures);
  return answer(status, captures.contains(stream));
}

int cudaStreamIsCapturing(Stream* stream, int* status) { return cudaStreamGetCaptureInfo(stream, status, nullptr, nullptr); }
int cudaGraphGetNodes(void*, void*, size_t* num) { return answer(num, 1); }
int cudaGraphInstantiateWithFlags(void** executable, void* graph) { return answer(executable, graph); }
int cudaGraphLaunch() { return last_error = NO_KERNEL; }
int cudaGraphDestroy() { return SUCCESS; }
int cudaGraphExecDestroy() { return SUCCESS; }

}
