// The life of an NCCL communicator, as in NCCL's src/init.cc: initialization, polling, abort and destruction.
//
// The emulation is as unforgiving as NCCL can be: no rank is notified when a peer dies, and using a freed
// communicator terminates the process.
#include <fcntl.h>
#include <sys/file.h>
#include <sys/syscall.h>

#include <array>
#include <utility>
#include <random>

#include "launch.h"
#include "rules.h"

namespace {

struct Id { char name[128]; };
struct Config { size_t size; unsigned magic, version; int blocking; };

// The microseconds that this thread sleeps instead of yielding, while it waits for a call in progress.
thread_local int poll_pause_us = 0;
thread_local bool has_polled = false;

bool is_blocking(Config* config, bool otherwise) {
  static int forced = setting("NCCL_COMM_BLOCKING", -1);
  if (forced == 0 || forced == 1) return forced;
  return config && (config->blocking == 0 || config->blocking == 1) ? config->blocking : otherwise;
}

// NCCL reads each of its variables once per process (src/misc/param.cc), here for the first communicator.
bool connects_lazily() {
  static bool lazily = setting("NCCL_RUNTIME_CONNECT", 1) && setting("NCCL_CUMEM_ENABLE", 1);
  return lazily;
}

// Without cuMem host memory, as in a default Docker container, the proxy's service thread runs until each
// connected rank of this host has aborted or died, and an abort joins that thread (src/proxy.cc,
// ncclProxyService). A rank holds the lock of its file while it is connected, so its death releases the lock.
bool aborts_wait() {
  static bool waits = !setting("NCCL_CUMEM_HOST_ENABLE", 1) || !setting("NCCL_CUMEM_ENABLE", 1);
  return waits;
}

string proxy_file(Comm& comm, int rank) { return shared_file(comm.name + ".proxy." + comm.host + "." + to_string(rank)); }

void connect_proxy(Comm& comm) {
  if (!aborts_wait()) return;
  comm.proxy = open(proxy_file(comm, comm.rank).c_str(), O_CREAT | O_RDWR | O_CLOEXEC, 0600);
  flock(comm.proxy, LOCK_EX);
}

void wait_for_neighbors(Comm& comm) {
  int own = std::exchange(comm.proxy, -1);
  if (own < 0) return;
  flock(own, LOCK_UN), close(own);
  for (int rank = 0; rank < comm.size; rank++)
    if (int file = open(proxy_file(comm, rank).c_str(), O_RDWR | O_CLOEXEC); file >= 0) flock(file, LOCK_SH), close(file);
}

// The initialization of one rank. It is created on the caller's thread and may run on another.
struct Initialization {
  Caller caller = Caller::current();
  string place = device_name() + "@" + (getenv("NCCL_HOSTID") ?: "");
  Milliseconds time{setting("EMULATED_NCCL_INIT_MS", setting("INIT_MS", 50))};
  bool lazily = connects_lazily();

  int run(Comm& comm, bool in_background) const {
    if (is_injected("die-while-forming")) _exit(9);
    // Until all ranks have arrived, NCCL only waits on sockets. Two ranks on one device are refused.
    auto places = comm.bootstrap.gather(std::hash<string>()(place));
    if (std::set(places.begin(), places.end()).size() < places.size()) return INVALID_USAGE;
    if (is_injected("die-while-initializing")) _exit(9);
    {
      Activity activity(Activity::INIT, comm, in_background, caller);
      synchronize_device(comm, "initialization");
      if (comm.size > 1) comm.sleep(time);
      comm.allocate();
    }
    comm.proxies_started = Clock::now();
    connect_proxy(comm);
    if (!lazily)
      for (auto algorithm : {"ring", "tree", "pat", "nvls"}) connect_algorithm(comm, algorithm);
    comm.bootstrap.gather(0);
    return SUCCESS;
  }
};

// One of the proxy threads notices the end only between two polls of 500 ms, and NCCL joins that thread
// (src/proxy.cc, ncclProxyServiceUDS). The wait is therefore between 0 and 500 ms.
void join_proxies(Comm& comm) {
  Milliseconds period(setting("EMULATED_NCCL_PROXY_POLL_MS", 500));
  auto started = std::exchange(comm.proxies_started, {});
  if (started != Clock::time_point() && period.count() > 0)
    std::this_thread::sleep_for(period - (Clock::now() - started) % period);
}

// Stop the kernels and the call in progress. Both check the flag whenever they wait for a peer.
void interrupt(Comm& comm) {
  Activity activity(Activity::INTERRUPT, comm);
  comm.used().aborted = true;
  wait_for(Done(comm.job));
  record_end(comm);
}

void release(Comm& comm, const string& during) {
  wait_for(comm.last);
  record_end(comm);
  join_proxies(comm);
  synchronize_device(comm, during);
  take_memory(comm.device, -comm.memory.exchange(0));
  comm.freed = true;
}

}  // namespace

extern "C" {

int ncclGetUniqueId(Id* id) {
  snprintf(id->name, sizeof id->name, "%d-%x", getpid(), std::random_device()());
  return SUCCESS;
}

int ncclCommInitRankConfig(Comm** made, int size, Id id, int rank, Config* config) {
  Comm* comm = *made = new Comm{id.name, rank, size, device_index(), is_blocking(config, true)};
  Activity activity(Activity::INIT, *comm);
  int result = run_job({comm}, [comm, init = Initialization()] { return init.run(*comm, !comm->blocking); });
  return comm->blocking ? comm->state = result : result;
}

int ncclCommInitRank(Comm** made, int size, Id id, int rank) {
  return ncclCommInitRankConfig(made, size, id, rank, nullptr);
}

// The parent reports the progress, and `made` stays null until the new communicator is complete.
int ncclCommSplit(Comm* comm, int color, int key, Comm** made, Config* config) {
  if (!comm) return INVALID_ARGUMENT;
  Activity activity(Activity::INIT, *comm);
  if (int error = refusal(*comm)) return error;
  *made = nullptr;
  return run_job({comm}, [=, init = Initialization(), blocking = is_blocking(config, comm->blocking)] {
    std::array own = {color, key, comm->rank};
    int rank = 0, size = 0;
    for (auto other : comm->bootstrap.gather(own))
      if (other[0] == color) size++, rank += other < own;
    string name = comm->name + "-" + to_string(comm->num_splits++) + "-" + to_string(color);
    if (color < 0) return SUCCESS;
    Comm* part = new Comm{name, rank, size, comm->device, blocking};
    part->parent = comm;
    int result = part->state = init.run(*part, !comm->blocking);
    part->parent = nullptr;
    return *made = part, result;
  });
}

// For a null communicator NCCL returns an error and does not write `state`. A caller that ignores the return
// value therefore keeps seeing ncclInProgress.
int ncclCommGetAsyncError(Comm* comm, int* state) {
  poll_pause_us = std::clamp(poll_pause_us + poll_pause_us / 4, 50, 2000);
  has_polled = true;
  if (!comm) return INVALID_ARGUMENT;
  int now = comm->used().state;
  *state = now == SUCCESS ? comm->network_error.load() : now;
  bool releases = *state == SUCCESS && comm->job_is_linked;
  Activity activity(releases ? Activity::RELEASING_POLL : Activity::POLL, *comm);
  // The abort has deleted the job but has left the pointer to it (src/group.cc, ncclGroupJobAbort).
  if (releases && comm->aborted && !comm->revoked)
    report("abort", "a poll releases a call that succeeded on " + comm->describe() + " after the abort has released it.");
  if (releases) usleep(20), comm->job_is_linked = false;  // NCCL joins the job's thread here.
  if (*state != IN_PROGRESS) poll_pause_us = 0;
  return SUCCESS;
}

// torch polls a call in progress in a loop that only yields. That would take a whole core from the other ranks.
int sched_yield() noexcept {
  return std::exchange(has_polled, false) && poll_pause_us ? usleep(poll_pause_us) : syscall(SYS_sched_yield);
}

int ncclCommCount(Comm* comm, int* size) { return *size = comm->used().size, SUCCESS; }
int ncclCommUserRank(Comm* comm, int* rank) { return *rank = comm->used().rank, SUCCESS; }
int ncclCommRegister(Comm*, void* buffer, size_t, void** handle) { return *handle = buffer, SUCCESS; }
int ncclCommDeregister(Comm*, void*) { return SUCCESS; }

int ncclCommFinalize(Comm* comm) {
  if (!comm) return SUCCESS;
  Activity activity(Activity::DESTROY, *comm);
  if (int error = refusal(*comm)) return error;
  if (comm->finalized.exchange(true)) return INVALID_ARGUMENT;
  return run_job({comm}, [=] { return wait_for(comm->last), SUCCESS; });
}

int ncclCommDestroy(Comm* comm) {
  if (!comm) return SUCCESS;
  Activity activity(Activity::DESTROY, *comm);
  if (comm->used().state == IN_PROGRESS) return INVALID_ARGUMENT;
  return wait_for_neighbors(*comm), release(*comm, "destruction"), SUCCESS;
}

// A revocation stops the kernels as an abort does. It frees no memory, so it does not synchronize the device.
int ncclCommRevoke(Comm* comm, int flags) {
  if (!comm) return SUCCESS;
  if (flags || comm->used().finalized.exchange(true)) return INVALID_ARGUMENT;
  comm->revoked = true;
  interrupt(*comm);
  return run_job({comm}, [=] { return wait_for(comm->last), join_proxies(*comm), SUCCESS; });
}

// An abort always blocks. Within a group, all communicators are interrupted before the first one is freed.
int ncclCommAbort(Comm* comm) {
  if (!comm) return SUCCESS;
  interrupt(*comm);
  at_group_end([comm] {
    wait_for_neighbors(*comm);  // The thread only sleeps here, so the rules apply before and after.
    Activity activity(Activity::ABORT, *comm);
    release(*comm, "abort");
  });
  return SUCCESS;
}

}
