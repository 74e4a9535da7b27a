// The path from an NCCL call to a kernel on a stream.
#pragma once

#include "comm.h"

// One collective, send or receive.
struct Operation {
  enum Kind { COLLECTIVE, SEND, RECEIVE } kind;
  Comm* comm;
  Stream* stream;
  char* bytes;  // the output, or the input of a send
  size_t num;
  int peer = -1;
  string algorithm;
  std::function<void()> collective;
};

// Launch an operation, or keep it until the thread's group ends.
int submit(Operation operation);

// Run the second half of an abort now, or when the thread's group ends.
void at_group_end(std::function<void()> work);

// Run `work` on this thread for blocking communicators, and otherwise on a new thread. `work` returns a result code.
int run_job(const std::vector<Comm*>& comms, std::function<int()> work);

// Return the error with which NCCL refuses a call on this communicator now, or SUCCESS.
int refusal(Comm& comm);

// Connect an algorithm unless it is connected. This waits for all ranks.
void connect_algorithm(Comm& comm, const string& algorithm);

extern "C" int ncclGroupStart();
extern "C" int ncclGroupEnd();
