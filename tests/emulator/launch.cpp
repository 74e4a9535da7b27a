// The path from an NCCL call to a kernel on a stream, as in NCCL's src/group.cc and src/enqueue.cc.
#include "launch.h"

#include <list>
#include <utility>

#include "order.h"
#include "rules.h"

namespace {

// A larger message does not fit into NCCL's buffers, so its send ends only when the peer receives.
constexpr size_t BUFFERED_BYTES = 512 << 10;

struct Group {
  int depth = 0, error = SUCCESS;
  std::vector<Operation> operations;
  std::vector<std::function<void()>> aborts;
};

thread_local Group* open_group = nullptr;  // a pointer, because torch makes calls after destructors have run

string direction(const Operation& op) {
  auto [from, to] = op.kind == Operation::SEND ? std::pair(op.comm->rank, op.peer) : std::pair(op.peer, op.comm->rank);
  return to_string(from) + ">" + to_string(to);
}

// Each direction between two ranks connects at its first use, whatever NCCL_RUNTIME_CONNECT says. The host waits
// until the peer has made the matching call (src/transport.cc, ncclTransportP2pSetup).
void connect_all(Comm& comm, const std::vector<Operation>& operations) {
  std::vector<int> peers;
  for (auto& op : operations)
    if (op.kind != Operation::COLLECTIVE && comm.connected.insert(direction(op)).second) peers.push_back(op.peer);
  if (!peers.empty() && is_injected("die-while-connecting")) _exit(9);
  if (!peers.empty()) comm.allocate();
  for (int peer : peers) comm.pair_setup.send(peer, nullptr, 0);
  for (int peer : peers) comm.pair_setup.receive(peer, nullptr, 0);
  for (auto& op : operations)
    if (op.kind == Operation::COLLECTIVE) connect_algorithm(comm, op.algorithm);
}

// The sends and receives of one group progress together, so all sends come before the first receive.
void run_kernel(Comm& comm, const std::vector<Operation>& operations) try {
  std::vector<string> unbuffered;
  for (auto& op : operations) {
    if (op.kind == Operation::COLLECTIVE) op.collective();
    if (op.kind != Operation::SEND) continue;
    string message = comm.pairs.send(op.peer, op.bytes, op.num);
    if (op.num > BUFFERED_BYTES) unbuffered.push_back(message);
  }
  for (auto& op : operations)
    if (op.kind == Operation::RECEIVE) comm.pairs.receive(op.peer, op.bytes, op.num);
  for (auto& message : unbuffered) comm.pairs.wait_until_received(message);
} catch (Aborted) {
  for (auto& op : operations)
    if (op.kind != Operation::SEND && op.bytes) std::fill_n(op.bytes, op.num, 77);
}

// With NCCL_LAUNCH_ORDER_IMPLICIT a kernel starts only after the device's previous kernel has started.
Done previous_start(int device, Done own_start) {
  static bool is_on = setting("NCCL_LAUNCH_ORDER_IMPLICIT", 0);
  static auto& starts_lock = *new std::mutex;
  static auto& starts = *new std::map<int, Done>;
  std::lock_guard held(starts_lock);
  return is_on ? std::exchange(starts[device], own_start) : Done();
}

// One kernel runs all operations of a communicator. It is ordered with each of their streams.
void enqueue(Comm& comm, const std::vector<Operation>& operations) {
  Stream* first = operations[0].stream;
  std::set<Stream*> others;
  std::vector<string> names;
  for (auto& op : operations) {
    if (op.stream != first) others.insert(op.stream);
    string series = op.kind == Operation::COLLECTIVE ? "collective" : direction(op);
    names.push_back(comm.name + ":" + series + "#" + to_string(comm.num_launched[series]++));
  }
  auto started = std::make_shared<std::promise<void>>();
  std::vector<Done> before = {comm.last, previous_start(comm.device, started->get_future())};
  for (Stream* other : others) before.push_back(other->last());
  // The kernel releases the earlier work; otherwise a chain of all past kernels would stay alive.
  comm.last = first->add([=, &comm]() mutable {
    for (Done& done : std::exchange(before, {})) wait_for(done);
    started->set_value();
    run_kernel(comm, operations);
  });
  for (Stream* other : others) other->add([done = comm.last] { done.wait(); });
  for (Stream* other : others) stream_waits(*first, progress_of(*other));
  for (auto& op : operations) record_access(*first, op.bytes, op.num, op.kind != Operation::SEND, "NCCL");
  for (Stream* other : others) stream_waits(*other, progress_of(*first));
  if (comm.size > 1 && !comm.aborted) record_launch(comm, names);
}

int launch(const std::vector<Operation>& operations) {
  std::vector<Comm*> comms;
  std::map<Comm*, std::vector<Operation>> plans;
  for (auto& op : operations) {
    if (!plans.contains(op.comm)) comms.push_back(op.comm);
    plans[op.comm].push_back(op);
  }
  std::list<Activity> in_call;
  for (Comm* comm : comms) in_call.emplace_back(Activity::LAUNCH, *comm);
  // A collective of a single rank is a plain copy, which needs no job (src/enqueue.cc, taskAppend).
  if (comms.size() == 1 && comms[0]->size == 1) return enqueue(*comms[0], operations), SUCCESS;
  auto in_job = std::make_shared<std::list<Activity>>();
  for (Comm* comm : comms)
    if (!comm->blocking) in_job->emplace_back(Activity::LAUNCH, *comm, true);
  return run_job(comms, [=, in_job = std::move(in_job), us = setting("EMULATED_NCCL_LAUNCH_US", 100)] {
    for (Comm* comm : comms) connect_all(*comm, plans.at(comm));
    usleep(us);
    for (Comm* comm : comms) enqueue(*comm, plans.at(comm));
    return SUCCESS;
  });
}

}  // namespace

void connect_algorithm(Comm& comm, const string& algorithm) {
  if (!comm.connected.insert(algorithm).second) return;
  if (is_injected("die-while-connecting")) _exit(9);
  comm.allocate();
  comm.bootstrap.gather(0);
}

// src/init.cc, ncclCommEnsureReady: a communicator accepts no call while another call is in progress.
int refusal(Comm& comm) {
  if (comm.used().revoked) return INVALID_USAGE;
  int state = comm.state;
  return state == IN_PROGRESS ? INVALID_ARGUMENT : state != SUCCESS ? state : comm.network_error.load();
}

int run_job(const std::vector<Comm*>& comms, std::function<int()> work) {
  auto attempt = [](std::function<int()> once) -> int {
    try {
      return once();
    } catch (Aborted) {
      return INTERNAL_ERROR;
    } catch (OutOfMemory) {
      return CUDA_ERROR;
    }
  };
  std::promise<void> over;
  Done job = over.get_future();
  for (Comm* comm : comms) comm->job = job;
  if (comms[0]->blocking) {
    int result = attempt(std::move(work));
    return over.set_value(), result;
  }
  for (Comm* comm : comms) comm->state = IN_PROGRESS, comm->job_is_linked = true;
  std::thread([=, work = std::move(work), over = std::move(over)]() mutable {
    int result = attempt(std::exchange(work, nullptr));  // This ends the job's activities before the state changes.
    for (Comm* comm : comms) comm->state = result;
    over.set_value();
  }).detach();
  return IN_PROGRESS;
}

int submit(Operation operation) {
  if (!operation.comm) return INVALID_ARGUMENT;
  Activity activity(Activity::LAUNCH, *operation.comm);
  ncclGroupStart();
  int error = refusal(*operation.comm);
  if (operation.kind != Operation::COLLECTIVE && (operation.peer < 0 || operation.peer >= operation.comm->size))
    error = INVALID_ARGUMENT;
  operation.stream = &stream_of(operation.stream);
  if (error) open_group->error = error;
  // NCCL discards an empty collective (src/enqueue.cc, taskAppend).
  if (operation.kind != Operation::COLLECTIVE || operation.num) open_group->operations.push_back(std::move(operation));
  int result = ncclGroupEnd();
  return error ? error : result;
}

void at_group_end(std::function<void()> work) {
  ncclGroupStart();
  open_group->aborts.push_back(std::move(work));
  ncclGroupEnd();
}

extern "C" int ncclGroupStart() {
  if (!open_group) open_group = new Group;
  return open_group->depth++, SUCCESS;
}

extern "C" int ncclGroupEnd() {
  if (!open_group) return INVALID_USAGE;
  if (--open_group->depth > 0) return SUCCESS;
  std::unique_ptr<Group> group(std::exchange(open_group, nullptr));
  for (auto& work : group->aborts) work();
  return group->error || group->operations.empty() ? group->error : launch(group->operations);
}
