"""A lane continues a download that breaks, and calls a file damaged only if a retry fails too."""

import gzip
import http.server
import sys
import threading
import time
from functools import partial
from pathlib import Path

import pytest
import webdataset as wds

from ftkit import Lanes
from ftkit.data.lanes import archives, reader
from ftkit.data.lanes.reader import CHECKED, POINT_EVERY
from ftkit.errors import DataError
from scripts.lanes import write_files
from tests.support.lanes import Counting, Rank


class Dropping(http.server.BaseHTTPRequestHandler):
    """Sends the server's `data`. Each download ends after the next number of bytes in its `cuts`."""

    def do_GET(self):
        data, cut = self.server.data, next(self.server.cuts, None)
        self.server.data = self.server.later or data
        self.send_response(200)
        if self.server.has_length:
            self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data[:cut])

    def log_message(self, *_):
        pass


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(archives, "PAUSES_S", [0.0] * len(archives.PAUSES_S))
    with http.server.HTTPServer(("127.0.0.1", 0), Dropping) as found:
        found.data = Path(*write_files(tmp_path, "tar", [40])).read_bytes()
        found.url = f"http://127.0.0.1:{found.server_port}/part.tar"
        found.cuts, found.has_length, found.later = iter(()), True, None
        threading.Thread(target=found.serve_forever, args=(0.01,), daemon=True).start()
        yield found
        found.shutdown()


def lanes_of(url, handler=wds.reraise_exception):
    return Lanes(wds.WebDataset(url, shardshuffle=False, handler=handler).decode())


@pytest.mark.parametrize("has_length", [True, False])
@pytest.mark.parametrize("compress", [bytes, gzip.compress])
def test_a_dropped_download_loses_no_sample_although_the_handler_ignores_errors(server, compress, has_length):
    server.data, server.has_length = compress(server.data), has_length
    server.cuts = (len(server.data) * percent // 100 for percent in (0, 30, 10, 55, 0, 0, 75))
    assert Rank(lanes_of(server.url, wds.ignore_and_continue)).train().trained == [*range(40)]
    assert next(server.cuts, None) is None


def test_the_bytes_of_a_broken_download_count_although_its_command_has_already_failed(server, monkeypatch):
    """WebDataset's pipe discards them. Eight downloads that each get further would use up the retries."""
    pipe = sys.modules["webdataset.gopen"].Pipe
    check = pipe.check_status
    monkeypatch.setattr(pipe, "check_status", lambda self: time.sleep(0.05) or check(self))
    server.cuts = iter(range(2048, 9 * 2048, 2048))
    assert Rank(lanes_of(server.url)).train().trained == [*range(40)]


def test_a_pipeline_that_opens_and_expands_in_one_stage_continues_too(server):
    server.cuts = iter([9000])
    stream = wds.DataPipeline(wds.SimpleShardList(server.url), wds.tarfile_to_samples(), wds.decode())
    assert Rank(Lanes(stream)).train().trained == [*range(40)]


def test_a_download_that_always_breaks_is_an_error(server):
    server.cuts = iter(lambda: 9000, None)
    with pytest.raises(DataError, match=r"\(part.tar\) cannot be read"):
        Rank(lanes_of(server.url)).train()


def test_two_versions_of_an_archive_are_not_joined(server):
    data = server.data
    server.cuts, server.later, server.has_length = iter([9000]), data[:512] + b"7" + data[513:], False
    with pytest.raises(DataError, match="has changed while it was read"):
        Rank(lanes_of(server.url)).train()


def test_a_pipe_may_decompress(tmp_path):
    (path := tmp_path / "a.tar.gz").write_bytes(
        gzip.compress(Path(*write_files(tmp_path, "tar", [9])).read_bytes())
    )
    assert Rank(lanes_of(f"pipe:gzip -dc {path}")).train().trained == [*range(9)]


class Breaking(Counting):
    """Raises each of `errors` once, in place of the sample after 300 others."""

    def __init__(self, lane, num_lanes, errors):
        super().__init__(lane, num_lanes)
        self.errors = errors

    def __iter__(self):
        for sample in super().__iter__():
            if self.at == 290:  # A replay reports its progress here, which is not the error's place.
                time.sleep(reader.SLICE_S)
            if self.at == 301 and self.errors:
                raise self.errors.pop()
            yield sample


@pytest.mark.parametrize(("error", "most"), [(ConnectionResetError, len(archives.PAUSES_S)), (ValueError, 1)])
def test_a_broken_read_is_retried_from_the_last_point(monkeypatch, error, most):
    monkeypatch.setattr(archives, "PAUSES_S", [0.0] * len(archives.PAUSES_S))
    monkeypatch.setattr(reader, "SLICE_S", 0.03)

    def train(num_errors):
        Counting.reads = 0
        return Rank(Lanes(partial(Breaking, errors=[error] * num_errors), 1)).train(160).trained

    assert train(0) == train(most)
    assert Counting.reads <= 322 + most * 2 * (POINT_EVERY + CHECKED)
    with pytest.raises(DataError, match="after 300 samples"):
        train(most + 1)
