// The checker of NCCL's rules for threads and for the order of launches. rules.cpp states the rules.
#pragma once

#include "comm.h"

// The thread of the application that has made an NCCL call.
struct Caller {
  int id;
  bool is_autograd;
  static Caller current();
};

// A period in which NCCL works on a communicator. The constructor reports each overlap that NCCL forbids.
struct Activity {
  // An abort first interrupts the communicator and then frees it. ABORT is the second half.
  enum Kind { LAUNCH, INIT, DESTROY, INTERRUPT, ABORT, POLL, RELEASING_POLL };

  // With `in_background`, the call has returned ncclInProgress and one of NCCL's threads does the work.
  Activity(Kind kind, Comm& comm, bool in_background = false, Caller caller = Caller::current());
  Activity(const Activity&) = delete;
  ~Activity();

  Kind kind;
  Comm& comm;
  bool in_background;
  Caller caller;
};

// Record a violation, unless EMULATED_NCCL_ALLOW names its rule.
void report(const string& rule, const string& what);

// Record that one kernel with these operations was launched. All ranks give an operation the same name.
void record_launch(Comm& comm, const std::vector<string>& operations);

// Record that the kernels of a communicator can no longer hold up later kernels.
void record_end(Comm& comm);

// Wait for all work on the communicator's device, and report a wait that does not end.
void synchronize_device(Comm& comm, const string& during);
