// What CUDA guarantees about the order of work on different streams. order.cpp checks the rule "race" with it.
#pragma once

#include <map>

#include "stream.h"

// A vector clock: how many operations of each stream are certain to have ended at some point of the program.
using Progress = std::map<Stream*, long>;

// Return what has ended when the work that is now on a stream has ended.
Progress progress_of(Stream& stream);

// Record that the later work of a stream waits for this progress.
void stream_waits(Stream& stream, const Progress& progress);

// Record that the host has seen this progress, so that all later work follows it.
void host_sees(const Progress& progress);

bool has_host_seen(const Progress& progress);

// Record that the next operation of a stream reads or writes memory, and report a race with another stream.
void record_access(Stream& stream, const void* start, size_t size, bool writes, const std::string& name);

// Queue a copy to pinned memory whose bytes appear only when the host has seen its end, or a stream uses them.
void copy_late(Stream& stream, void* to, const void* from, size_t size);

// Return the progress of all streams of a device.
Progress progress_on(int device);
