// The emulator's settings and injected faults. run.py lists them.
#pragma once

#include <unistd.h>

#include <cstdlib>
#include <string>

inline int setting(const char* name, int otherwise) {
  const char* text = getenv(name);
  return text && *text ? atoi(text) : otherwise;
}

// The path of a file in the folder that all processes of a run share.
inline std::string shared_file(const std::string& name) {
  static auto& folder = *new std::string(getenv("EMULATED_NETWORK"));
  return folder + "/" + name;
}

// A test injects a fault into one process by creating a file, which is then removed.
inline bool is_injected(const std::string& fault) {
  return unlink(shared_file(fault + "." + std::to_string(getpid())).c_str()) == 0;
}
