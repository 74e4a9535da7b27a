"""A download checks that its sources agree, copies whole folders, and writes files that others can load."""

import os
import signal
import socket
import subprocess
import sys
import urllib.request
from contextlib import closing

import msgspec
import psutil
import pytest
import torch
from safetensors.torch import load, load_file, save_file, save_model

from transport import StateMismatch
from transport.cli import main
from transport.errors import MalformedState, UnsupportedState
from transport.state.encoded import Encoded, decode, encode
from transport.state.folders import SMALL, FolderSink, open_folder


@pytest.fixture(autouse=True)
def _token(monkeypatch):
    monkeypatch.setenv("TRANSPORT_TOKEN", "secret")


@pytest.fixture
def serve(make_transport):
    def start(path, version="m"):
        source = make_transport(chunk_bytes=1 << 16)
        (source.publish_folder if path.is_dir() else source.publish_file)(version, path)
        return source.address

    return start


@pytest.mark.parametrize(
    ("version", "name", "last"), [("n", "v", 1), ("m", "v", 1), ("m", "w", 2), ("n", "w", 2)]
)
def test_urls_of_different_files_are_refused(version, name, last, serve, tmp_path, capsys):
    weight = torch.ones(200_000)
    save_file({"w": weight}, tmp_path / "one")
    weight[-1] = last
    save_file({name: weight}, tmp_path / "two")
    urls = [serve(tmp_path / "one"), serve(tmp_path / "two", version)]
    assert main(["fetch", *urls, "-o", str(tmp_path / "out")]) == 1
    assert "different content" in capsys.readouterr().err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["one", "two"]


def test_a_dead_source_and_a_mirror_with_another_name_are_tolerated(serve, tmp_path):
    save_file({"w": torch.randn(1000)}, tmp_path / "one")
    with closing(socket.socket()) as dead:
        dead.bind(("127.0.0.1", 0))
        urls = [f"127.0.0.1:{dead.getsockname()[1]}", serve(tmp_path / "one"), serve(tmp_path / "one", "n")]
        assert main(["fetch", *urls, "-o", str(tmp_path / "out")]) == 0
    assert (tmp_path / "out").read_bytes() == (tmp_path / "one").read_bytes()


@pytest.mark.parametrize("text", ['"secret"\r\n', "\ufeffsecret\r\n", " 'secret' "])
def test_a_token_loses_its_quotes_and_padding(text, serve, tmp_path):
    save_file({"w": torch.ones(1)}, tmp_path / "one")
    (tmp_path / "token").write_bytes(text.encode())
    words = ["-o", str(tmp_path / "out"), "--token-file", str(tmp_path / "token")]
    assert main(["fetch", serve(tmp_path / "one"), *words]) == 0


def test_a_password_in_a_url_is_not_printed(capsys):
    for url in ("u:hunter2@localhost:1", "http://u:hunter2/x@localhost:1", "localhost:1?token=hunter2"):
        assert main(["fetch", url, "-o", "unused"]) == 2
    assert "hunter2" not in capsys.readouterr().err


@pytest.fixture
def folder(tmp_path):
    root = tmp_path / "model"
    for name in ("text encoder", ".git"):
        (root / name).mkdir(parents=True)
        (root / name / "config.json").write_text("{}")
    (root / "empty").touch()
    save_file({"w": torch.randn(SMALL // 3)}, tmp_path / "blob")
    (root / "model-00001.safetensors").symlink_to(tmp_path / "blob")
    save_file({"v": torch.randn(7)}, root / "model-00002.safetensors")
    return root


def contents(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("exists", [False, True])
def test_a_folder_is_fetched_whole_but_never_over_other_files(exists, folder, serve, tmp_path, capsys):
    out = tmp_path / "out"
    if exists:
        out.mkdir()
    words = ["fetch", serve(folder), serve(folder), "-o", str(out)]
    assert main(words) == 0
    expected = contents(folder)
    del expected[".git/config.json"]
    assert contents(out) == expected
    assert not list(tmp_path.rglob("*.part"))
    assert main(words) == 1
    assert "new or empty folder" in capsys.readouterr().err
    assert contents(out) == expected


@pytest.mark.parametrize("name", ["../escaped", "a/../../escaped", "{tmp}/escaped", "", ".", "a\0b"])
def test_a_served_name_cannot_lead_outside_the_output_folder(name, make_transport, tmp_path, capsys):
    state = encode({"x": torch.ones(3, dtype=torch.uint8)}, version="m").manifest
    entry = msgspec.structs.replace(state.tensors[0], name=name.format(tmp=tmp_path))
    manifest = msgspec.structs.replace(state, tensors=[entry], is_folder=True)
    source = make_transport()
    source._put(Encoded(manifest, [torch.ones(3, dtype=torch.uint8)]))
    assert main(["fetch", source.address, "-o", str(tmp_path / "out")]) == 1
    assert "not a plain path" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_a_folder_with_a_broken_link_is_not_served(folder, tmp_path):
    (tmp_path / "blob").unlink()
    with pytest.raises(MalformedState, match="model-00001"):
        open_folder(folder, version="m")


def shared_state():
    weight, square = torch.randn(50, 30), torch.randn(4, 4)
    return {
        "embedding": weight,
        "head": weight,
        "row": weight[3],
        "columns": weight[:, ::2],
        "transposed": square.t(),
        "conv": torch.randn(2, 3, 4, 5).bfloat16().contiguous(memory_format=torch.channels_last),
        "expanded": torch.arange(3, dtype=torch.int8).expand(2, 3),
        "empty": torch.empty(0, 2),
        "step": torch.tensor(7),
    }


def test_every_way_to_save_a_state_gives_the_same_tensors_in_safetensors(make_transport, tmp_path):
    state, source = shared_state(), make_transport()
    source.publish("v", state)
    encode(state).write(tmp_path / "written")
    assert main(["fetch", source.address, "-o", str(tmp_path / "fetched")]) == 0

    def get(**headers):
        url = f"{source.address}/v1/v/state.safetensors"
        request = urllib.request.Request(url, headers={"Authorization": "Bearer secret", **headers})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as reply:
            return reply.read()

    served = get()
    for loaded in (
        load_file(tmp_path / "written"),
        load_file(tmp_path / "fetched"),
        load(served),
        decode(served),
    ):
        torch.testing.assert_close(loaded, state, rtol=0, atol=0)
    for first, last in ((0, 9), (4000, 7001), (len(served) - 101, len(served) - 2)):
        assert get(Range=f"bytes={first}-{last}") == served[first : last + 1]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["fetched", "written"]


def test_a_state_is_still_sent_from_its_own_memory():
    weight = torch.zeros(4, 4)
    encoded = encode({"a": weight.t(), "b": weight})
    weight.fill_(1)
    assert b"".join(encoded.views(0, encoded.size)) == weight.numpy().tobytes()


def test_a_file_with_the_memory_layout_of_earlier_releases_still_decodes():
    state = shared_state()
    encoded = encode(state)
    header = msgspec.json.encode(
        {"__metadata__": {"ftkit.manifest": msgspec.json.encode(encoded.manifest).decode()}}
    )
    file = b"".join([len(header).to_bytes(8, "little"), header, *encoded.views(0, encoded.size)])
    torch.testing.assert_close(decode(file), state, rtol=0, atol=0)


_INTERRUPTED = """
import os, sys, time
from transport import cli
from transport.state import files, folders
files.FileSink.commit = folders.FolderSink.commit = lambda _: (os.kill(os.getpid(), {}), time.sleep(60))
sys.exit(cli.main(sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize(("what", "out"), [("", ""), ("", "new"), ("model-00002.safetensors", "file")])
def test_an_interrupted_fetch_can_be_run_again(number, what, out, folder, serve, tmp_path):
    volume, script = tmp_path / "volume", tmp_path / "script.py"
    (volume / "lost+found").mkdir(parents=True)
    script.write_text(_INTERRUPTED.format(int(number)))
    words = ["fetch", serve(folder / what), "-o", str(volume / out)]
    code = subprocess.run([sys.executable, str(script), *words], check=False).returncode
    assert (code, len(os.listdir(volume))) == ((143, 1) if number == signal.SIGTERM else (-9, 2))
    assert main(words) == 0
    assert not list(volume.rglob("*.part"))


def test_a_fetch_leaves_the_files_of_a_running_fetch_alone(tmp_path):
    with FolderSink(tmp_path):
        before = os.listdir(tmp_path)
        with pytest.raises(FileExistsError, match=before[0]):
            FolderSink(tmp_path)
        assert os.listdir(tmp_path) == before


def test_ordinary_names_arrive(folder, serve, tmp_path):
    names = ["loss at 9.41\u202fAM.png", "学習\u3000メモ.txt", "a\u200db"]
    for name in names:
        (folder / name).write_bytes(b"text")
    assert main(["fetch", serve(folder), "-o", f"{tmp_path}/out/"]) == 0
    assert contents(tmp_path / "out").items() >= dict.fromkeys(names, b"text").items()


def test_a_file_is_not_saved_under_the_name_of_a_folder(folder, serve, tmp_path, capsys):
    url = serve(folder / "model-00002.safetensors")
    assert main(["fetch", url, "-o", f"{tmp_path}/new/"]) == 1
    assert "add a file name" in capsys.readouterr().err
    assert main(["fetch", url, "-o", f"{tmp_path}/new/file"]) == 1
    assert capsys.readouterr().err.endswith(f"No such file or directory: '{tmp_path}/new'\n")


def test_the_files_of_a_folder_hold_no_descriptors(folder, tmp_path):
    """A checkpoint of a thousand ranks would exceed the usual limit."""
    for number in range(20):
        (folder / str(number)).write_bytes(bytes(SMALL))
    before = psutil.Process().num_fds()
    served = open_folder(folder, version="m")
    with FolderSink(tmp_path / "out") as sink, closing(sink.destination(served.manifest)):
        assert psutil.Process().num_fds() < before + 10


def test_a_stock_file_with_tied_weights_loads_into_its_model(make_transport, serve, tmp_path):
    saved, tied, untied = (
        torch.nn.Sequential(torch.nn.Embedding(5, 3), torch.nn.Linear(3, 5)) for _ in "123"
    )
    for model in (saved, tied):
        model[1].weight = model[0].weight
    save_model(saved, str(tmp_path / "file"))
    urls, joiner = [serve(tmp_path / "file")], make_transport()
    tied.load_state_dict(joiner.fetch(urls, "m", tied.state_dict(), deadline_s=60))
    torch.testing.assert_close(tied.state_dict(), saved.state_dict())
    with pytest.raises(StateMismatch, match="not at the source"):
        joiner.fetch(urls, "m", untied.state_dict(), deadline_s=60)


def test_a_name_in_latin_1_is_kept_and_the_icon_of_macos_is_left_out(make_transport, tmp_path):
    served = tmp_path / "served"
    served.mkdir()
    names = {os.fsdecode(b"r\xe9sum\xe9.txt"), "résumé.txt", "._model", ".DS_Store"}
    for name in (*names, "Icon\r"):
        (served / name).write_bytes(os.fsencode(name))
    source = make_transport()
    source.publish_folder("m", served)
    assert main(["fetch", source.address, "-o", str(tmp_path / "out")]) == 0
    found = {path.name: path.read_bytes() for path in (tmp_path / "out").iterdir()}
    assert found == {name: os.fsencode(name) for name in names}


def test_a_state_with_too_many_plain_values_is_refused_by_its_source(make_transport, monkeypatch):
    monkeypatch.setattr("transport.state.manifest.MAX_MANIFEST", 1 << 20)
    state = {"model": {"w": torch.ones(2)}, "progress": {"step": 1, "generations": ["x" * 20_000] * 70}}
    with pytest.raises(UnsupportedState, match=r"state at progress/generations: .* only 1 MiB"):
        make_transport().publish("v", state)
