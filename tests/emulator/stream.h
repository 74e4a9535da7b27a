// A CUDA stream: a thread that runs its queued work in order while the caller continues.
#pragma once

#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <future>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

constexpr int SUCCESS = 0;  // in CUDA and in NCCL

using Done = std::shared_future<void>;

inline bool is_done(const Done& done) {
  return !done.valid() || done.wait_for(std::chrono::seconds(0)) == std::future_status::ready;
}

inline void wait_for(const Done& done) {
  if (done.valid()) done.wait();
}

class Stream {
 public:
  Done add(std::function<void()> work) {
    std::lock_guard held(lock_);
    if (!last_.valid()) std::thread([this] { run(); }).detach();  // torch makes many that it never uses
    last_ = queue_.emplace_back(std::move(work)).get_future();
    added_.notify_one();
    return last_;
  }

  Done last() {
    std::lock_guard held(lock_);
    return last_;
  }

  void synchronize() { wait_for(last()); }

 private:
  void run() {
    for (;;) {
      std::unique_lock held(lock_);
      added_.wait(held, [this] { return !queue_.empty(); });
      auto work = std::move(queue_.front());
      queue_.pop_front();
      held.unlock();
      work();
    }
  }

  std::mutex lock_;
  std::condition_variable added_;
  std::deque<std::packaged_task<void()>> queue_;
  Done last_;
};

// The stream for a handle; a null one means the default stream of this thread's device.
Stream& stream_of(Stream* handle);

// The ID of this thread's device that all processes share, whichever devices they can see.
std::string device_name();

// The index of this thread's device.
int device_index();

// Take memory of a device outside torch's allocator, or return it with a negative size. Return whether it fits.
bool take_memory(int device, long size);

// The last work on each stream of a device. Waiting for all of it synchronizes the device.
std::vector<Done> work_on(int device);
