// The checker of races between streams. CUDA orders the work of two streams only through an event or a wait of
// the host, as "CUDA streams" in torch's notes on CUDA semantics explains. The verdict does not depend on timing.
#include "order.h"

#include <cstring>
#include <list>
#include <utility>

#include "rules.h"

namespace {

struct Range {
  const char* start;
  size_t size;
  bool overlaps(const Range& other) const { return start < other.start + other.size && other.start < start + size; }
};
struct Access { Range range; long number; bool writes; string name; };
struct History { Progress progress; std::deque<Access> unseen; };

struct LateCopy {
  Range to;
  Stream* stream;
  long number;
  string bytes;
  int num_missing = 2;  // The stream must have read the bytes, and they must be due.
  void advance() {
    if (--num_missing == 0) memcpy(const_cast<char*>(to.start), bytes.data(), to.size);
  }
};

// Never freed: torch still makes calls while the process exits.
auto& order_lock = *new std::recursive_mutex;
auto& histories = *new std::map<Stream*, History>;
auto& seen = *new Progress;
auto& late_copies = *new std::list<std::shared_ptr<LateCopy>>;

void merge(Progress& into, const Progress& from) {
  for (auto [stream, number] : from) into[stream] = std::max(into[stream], number);
}

void deliver(auto is_due) {
  late_copies.remove_if([&](auto& copy) { return is_due(*copy) && (copy->advance(), true); });
}

}  // namespace

Progress progress_of(Stream& stream) {
  std::lock_guard held(order_lock);
  return histories[&stream].progress;
}

void stream_waits(Stream& stream, const Progress& progress) {
  std::lock_guard held(order_lock);
  merge(histories[&stream].progress, progress);
}

void host_sees(const Progress& progress) {
  std::lock_guard held(order_lock);
  merge(seen, progress);
  for (auto [stream, number] : progress)
    for (auto& unseen = histories[stream].unseen; !unseen.empty() && unseen.front().number <= number;) unseen.pop_front();
  deliver([](LateCopy& copy) { return copy.number <= seen[copy.stream]; });
}

bool has_host_seen(const Progress& progress) {
  std::lock_guard held(order_lock);
  for (auto [stream, number] : progress)
    if (seen[stream] < number) return false;
  return true;
}

void record_access(Stream& stream, const void* start, size_t size, bool writes, const string& name) {
  if (!start || !size) return;
  std::lock_guard held(order_lock);
  Range range{static_cast<const char*>(start), size};
  History& own = histories[&stream];
  for (auto& [other, history] : histories)
    for (auto it = history.unseen.rbegin(); it != history.unseen.rend() && it->number > own.progress[other]; it++)
      if ((writes || it->writes) && range.overlaps(it->range))
        report("race", name + (writes ? " writes" : " reads") + " memory that " + it->name + " on another stream may still " +
                           (it->writes ? "write." : "read."));
  own.unseen.push_back({range, ++own.progress[&stream], writes, name});
  deliver([&](LateCopy& copy) { return copy.to.overlaps(range); });
}

void copy_late(Stream& stream, void* to, const void* from, size_t size) {
  std::lock_guard held(order_lock);
  auto copy = std::make_shared<LateCopy>(Range{static_cast<char*>(to), size}, &stream, histories[&stream].progress[&stream]);
  late_copies.push_back(copy);
  stream.add([=]() mutable {
    std::lock_guard held(order_lock);
    copy->bytes.assign(static_cast<const char*>(from), size);
    std::exchange(copy, nullptr)->advance();
  });
}
