// The checker of NCCL's rules for threads and for the order of launches.
//
// A violation is appended to a file at once, so it survives the process. The paths in the comments are those
// of NCCL 2.29 and 2.30; the .rst files are in docs/userguide/source.
#include "rules.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>

#include "order.h"

namespace {

struct Launched { std::vector<string> operations; Done done; };

// Never freed: torch still makes calls while the process exits.
auto& rules_lock = *new std::recursive_mutex;
auto& activities = *new std::set<Activity*>;
auto& latest_launches = *new std::map<Comm*, Launched>;
auto& reported = *new std::set<string>;
thread_local bool is_autograd_thread = false;
// A forked child must be able to report, even if another thread held the lock during the fork.
int renews_lock = pthread_atfork(nullptr, nullptr, [] { new (&rules_lock) std::recursive_mutex; });

bool is_allowed(const string& rule) {
  const char* allowed = getenv("EMULATED_NCCL_ALLOW");
  return allowed && ("," + string(allowed) + ",").find("," + rule + ",") != string::npos;
}

int open_log(const char* name) { return open(shared_file(name).c_str(), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600); }

void append(int file, const string& text) {
  if (write(file, text.data(), text.size()) < 0) perror("emulated NCCL");
}

// The thread is inside a C function, so its own Python frames do not change and can be read without the GIL.
void append_python_stack(int file) {
  auto own_state = reinterpret_cast<void* (*)()>(dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState"));
  auto dump = reinterpret_cast<void (*)(int, void*)>(dlsym(RTLD_DEFAULT, "_Py_DumpTraceback"));
  if (own_state && dump && own_state()) dump(file, own_state());
}

bool is_abort(const Activity& a) { return a.kind == Activity::INTERRUPT || a.kind == Activity::ABORT; }
bool is_poll(const Activity& a) { return a.kind == Activity::POLL || a.kind == Activity::RELEASING_POLL; }

// The main thread waits inside backward() while autograd's thread runs, so the two issue one sequence of calls.
bool is_one_sequence(const Activity& a, const Activity& b) {
  auto trains = [](Caller caller) { return caller.is_autograd || caller.id == getpid(); };
  return a.caller.id == b.caller.id || ((a.in_background || b.in_background) && trains(a.caller) && trains(b.caller));
}

// Return the name of the rule that forbids two activities at the same time, or null.
const char* broken_rule(const Activity& a, const Activity& b) {
  if (a.comm.device != b.comm.device || is_one_sequence(a, b)) return nullptr;
  bool same_comm = &a.comm == &b.comm;
  auto either = [&](Activity::Kind kind) { return a.kind == kind || b.kind == kind; };

  // usage/communicators.rst, "Fault Tolerance": a non-blocking call that is still in progress may be aborted, but
  // no thread may be inside an NCCL call during the abort. The abort frees the communicator (src/init.cc).
  // A poll is harmless until the freeing begins, which ncclGroupEnd can delay.
  if (same_comm && (is_abort(a) || is_abort(b))) {
    bool only_reads = either(Activity::INTERRUPT) && either(Activity::POLL);
    return only_reads || a.in_background || b.in_background ? nullptr : "abort";
  }

  // src/init.cc, ncclCommGetAsyncError: the first poll after a non-blocking call releases that call's job without
  // a lock, so a second poll can release it again. All other polls only read.
  if (is_poll(a) && is_poll(b)) return same_comm && either(Activity::RELEASING_POLL) ? "poll" : nullptr;
  if (is_poll(a) || is_poll(b)) return nullptr;

  // The rest of a non-blocking initialization runs on NCCL's own thread and launches no collective, so the
  // documentation does not forbid other calls meanwhile. It may synchronize the device and deadlock with them
  // (NVIDIA/nccl issue 1082). Only a non-blocking communicator can then be aborted (usage/communicators.rst).
  for (auto [init, other] : {std::pair(&a, &b), std::pair(&b, &a)})
    if (init->kind == Activity::INIT && init->in_background) return other->comm.blocking ? "init" : nullptr;

  // The rule for aborts covers the other communicators too. Two aborts may overlap, because each of them
  // waits for the kernels of the other communicator (NVIDIA/nccl issue 1013).
  if (is_abort(a) || is_abort(b)) return is_abort(a) == is_abort(b) ? nullptr : "abort-beside";

  // usage/threadsafety.rst: threads must not issue operations in parallel, either to one communicator or to
  // communicators of one device. env.rst, NCCL_LAUNCH_RACE_FATAL: such a race leaves the launch order undefined.
  // A non-blocking launch belongs to the thread that issued it until it has left the state "in progress".
  return either(Activity::INIT) ? "init" : "threads";
}

string describe(const Activity& a) {
  const char* verbs[] = {"launches on", "initializes", "destroys", "aborts", "aborts", "polls", "polls"};
  string thread = a.caller.id == getpid() ? "the main thread"
                  : a.caller.is_autograd  ? "autograd's thread"
                                          : "thread " + to_string(a.caller.id);
  return thread + " " + verbs[a.kind] + " " + a.comm.describe();
}

}  // namespace

void report(const string& rule, const string& what) {
  std::lock_guard held(rules_lock);
  string text = "The rule '" + rule + "' was broken in process " + to_string(getpid()) + ": " + what + "\n";
  if (is_allowed(rule) || !reported.insert(text).second) return;
  append(STDERR_FILENO, text);
  int file = open_log("violations");
  append(file, text);
  append_python_stack(file);
  close(file);
}

Caller Caller::current() { return {gettid(), is_autograd_thread}; }

Activity::Activity(Kind kind, Comm& comm, bool in_background, Caller caller)
    : kind(kind), comm(comm), in_background(in_background), caller(caller) {
  std::lock_guard held(rules_lock);
  for (Activity* other : activities)
    if (const char* rule = broken_rule(*this, *other)) report(rule, describe(*this) + " while " + describe(*other) + ".");
  activities.insert(this);
}

Activity::~Activity() {
  std::lock_guard held(rules_lock);
  activities.erase(this);
}

// usage/communicators.rst, "Using multiple NCCL communicators concurrently": all devices must launch their
// operations in one global order, with or without NCCL_LAUNCH_ORDER_IMPLICIT. Each line of the log names an
// operation and those that this device launched before it. violations.py searches all lines for a cycle.
void record_launch(Comm& comm, const std::vector<string>& operations) {
  std::lock_guard held(rules_lock);
  static int file = open_log("launches");
  string earlier, lines;
  for (auto& [other, launched] : latest_launches)
    if (other->device == comm.device)
      for (auto& operation : launched.operations) earlier += " " + operation;
  for (auto& operation : operations) lines += to_string(getpid()) + " " + operation + earlier + "\n";
  if (!is_allowed("order")) append(file, lines);
  latest_launches[&comm] = {operations, comm.last};
}

void record_end(Comm& comm) {
  std::lock_guard held(rules_lock);
  latest_launches.erase(&comm);
}

// NCCL allocates and frees pinned and device memory when it creates and frees a communicator (src/init.cc).
// CUDA may synchronize the device in those calls, which deadlocks if a kernel of another communicator cannot end
// first (NVIDIA/nccl issues 1082, 1013 and 564).
void synchronize_device(Comm& comm, const string& during) {
  int patience_ms = setting("EMULATED_NCCL_STUCK_MS", 10000);
  auto deadline = Clock::now() + Milliseconds(patience_ms);
  Progress progress = progress_on(comm.device);
  for (Done& done : work_on(comm.device)) {
    if (done.valid() && done.wait_until(deadline) == std::future_status::timeout) {
      std::lock_guard held(rules_lock);
      for (auto& [other, launched] : latest_launches)
        if (other->device == comm.device && !is_done(launched.done))
          report("stuck", "the " + during + " of " + comm.describe() + " has waited " + to_string(patience_ms) +
                              " ms for a kernel of " + other->describe() + ".");
    }
    wait_for(done);
  }
  host_sees(progress);
}

// torch names autograd's threads. The name itself is no proof, because a new thread inherits its creator's name.
extern "C" int pthread_setname_np(pthread_t thread, const char* name) noexcept {
  if (pthread_equal(thread, pthread_self())) is_autograd_thread = string(name).starts_with("pt_autograd");
  return reinterpret_cast<int (*)(pthread_t, const char*)>(dlsym(RTLD_NEXT, "pthread_setname_np"))(thread, name);
}
