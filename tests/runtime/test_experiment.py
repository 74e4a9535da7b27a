"""A replica describes its experiment by its arguments, its variables and the contents of its files."""

import os
import re
import subprocess
import sys

import msgspec
import pytest
from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.core.experiment import Experiment, difference, for_checkpoint, judge_checkpoint, short_hash
from ftkit.core.model import Finished, Run
from ftkit.errors import QuorumTimeout
from ftkit.runtime.experiment import own_experiment
from ftkit.runtime.state.trainings import Training

WORDS = "--config=run.yaml input.json --out result.json lr=1 --api-key hunter2 -phunter2"
SCRIPT = "print(os.environ['DROPOUT'], os.getenv('LOCAL_RANK'), os.getenv('HF_TOKEN'))"


@pytest.fixture
def describe(tmp_path_factory, monkeypatch):
    def of(name, words=WORDS, files=None, *, moves=False, **variables):
        folder = tmp_path_factory.mktemp(name)
        for file, text in {"train.py": SCRIPT, "run.yaml": "size: ${oc.env:SIZE,3}", **(files or {})}.items():
            (folder / file).parent.mkdir(exist_ok=True)
            (folder / file).write_text(text)
        os.mkfifo(folder / "input.json")  # Opening it would block.
        settings = Settings.resolve({}, replica_id=name)
        with monkeypatch.context() as patch:
            patch.chdir(tmp_path_factory.mktemp("outputs") if moves else folder)
            patch.setattr(sys.modules["__main__"], "__file__", str(folder / "train.py"), raising=False)
            patch.setattr(sys, "argv", ["train.py", *words.split()])
            for variable, value in variables.items():
                patch.setenv(variable, value)
            return own_experiment(settings, [], Training(settings))

    return of


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"files": {"run.yaml": "# changed"}}, "the file run.yaml"),
        ({"files": {"train.py": "# changed"}}, "the file train.py"),
        ({"words": WORDS.replace("lr=1", "lr=2")}, "the argument lr"),
        ({"words": WORDS.replace("result.json", "other.json")}, "the argument --out"),
        ({"words": f"{WORDS} --amp"}, "the argument --amp"),
        ({"words": f"books {WORDS}"}, "the arguments without a flag"),
        ({"DROPOUT": "0.5"}, "the variable DROPOUT"),
        ({"SIZE": "4"}, "the variable SIZE"),
    ],
)
def test_a_refusal_names_what_differs(describe, changes, named):
    assert difference(describe("other", **changes), describe("first")) == f"it differs from first in {named}"


@pytest.mark.parametrize(
    "flag",
    ["--key-dim", "--eos-token", "--sort-key", "--token", "--low-pass", "--secret-size", "tok.pad_token"],
)
def test_an_argument_counts_although_its_name_resembles_a_secret_s(describe, flag):
    first, other = (describe(f"r{value}", f"{WORDS} {flag}={value + 2}") for value in (1, 2))
    assert difference(other, first) == f"it differs from r1 in the argument {flag}"
    assert not difference(describe("same", f"{WORDS} {flag}=3"), first)
    assert first.facts[f"the argument {flag}"] != short_hash(["3"])


def test_the_words_after_a_credential_count(describe):
    first, other = (describe(data, f"--api-key hunter2 {data}") for data in ("books", "news"))
    assert difference(other, first)


def differs_in(describe, variable):
    files = {"train.py": f"print(os.environ['{variable}'])"}
    first, other = (describe("r", files=files, **{variable: value}) for value in "12")
    return bool(difference(other, first))


def test_a_variable_counts_although_its_name_resembles_a_place_s_or_a_secret_s(describe):
    names = """LORA_RANK rank NODE_DROPOUT USE_CACHE TORCH_DTYPE TORCH_COMPILE RAYS RAY_SAMPLES PROXY_LOSS
        PETS POD_WEIGHT CUDA_GRAPHS DATA_HOME REPLICA_NOISE EOS_TOKEN SORT_KEY SLURM_ARRAY_TASK_ID"""
    assert [name for name in names.split() if not differs_in(describe, name)] == []


def test_no_variable_of_a_launcher_a_host_or_a_login_counts(describe):
    names = """RANK LOCAL_RANK GROUP_RANK NODE_RANK LOCAL_WORLD_SIZE MASTER_ADDR MASTER_PORT
        TORCHELASTIC_RESTART_COUNT REPLICA_GROUP_ID NUM_REPLICA_GROUPS SLURM_PROCID POD_NAME HOSTNAME HF_HOME
        CUDA_VISIBLE_DEVICES SKYPILOT_NODE_RANK MV2_COMM_WORLD_RANK https_proxy
        WANDB_API_KEY AWS_SECRET_ACCESS_KEY AWS_ACCESS_KEY_ID AWS_SESSION_TOKEN PGPASSWORD"""
    assert [name for name in names.split() if differs_in(describe, name)] == []


def test_outputs_places_spellings_and_secrets_are_no_differences(describe):
    words = WORDS.replace("=run", " run").replace("key hunter2", "key rotated")
    same = describe("same", words, {"result.json": "{}"}, LOCAL_RANK="3", HF_TOKEN="x", UNREAD="1")
    assert not difference(same, first := describe("first"))
    assert b"hunter" not in msgspec.json.encode(first)


@pytest.mark.parametrize(
    ("words", "variables", "is_same"),
    [
        ("--fault_tolerance.replica_id={}", {}, True),
        ("--replica {0} --log-dir=logs/run-{0} --lr 0.1 --epochs 1", {}, True),
        ("train {}", {"REPLICA_GROUP_ID": "{}"}, True),
        ("--shard={}", {"FTKIT_REPLICA_INDEX": "{}"}, True),
        (
            "--fold={}",
            {"FTKIT_REPLICA_INDEX": "{}", "FTKIT_DERIVED_NAME": "1", "FTKIT_REPLICA_ID": "t"},
            False,
        ),
        ("--replica {0} --lr 0.{0}", {}, False),
        ("--replica {0} --data v{0}{0}", {}, False),
        ("--rank={}", {}, False),
    ],
)
def test_replicas_may_differ_in_their_own_numbers_and_in_nothing_else(describe, words, variables, is_same):
    first, other = (
        describe("t", words.format(n), **{name: value.format(n) for name, value in variables.items()})
        for n in (0, 1)
    )
    assert (not difference(other, first)) == judge_checkpoint(other, for_checkpoint(first)).is_same == is_same


@pytest.mark.parametrize(
    ("words", "is_same"),
    [("{0} --log-dir=logs/{0}", True), ("--bind={0} --master_addr={0}.eth", True), ("--data={0}", False)],
)
def test_replicas_may_differ_in_their_names_and_places(describe, words, is_same):
    first, other = (describe(name, words.format(name)) for name in "ab")
    assert (not difference(other, first)) == is_same


def test_a_script_s_own_flag_for_accepting_a_change_is_no_change(describe):
    assert not difference(describe("a", "--lr 1"), describe("b", "--lr 1 --accept-changes"))


def test_a_file_that_the_script_names_counts_unless_it_is_an_output(describe):
    files = {
        "train.py": "load('recipe.py', 'losses.json')",
        "recipe.py": "",
        "losses.json": "",
        "result.json": "",
    }
    first = describe("first", files=files)
    assert difference(describe("b", files=files | {"recipe.py": "a = 1"}), first).endswith(
        "the file recipe.py"
    )
    assert not difference(describe("c", files=files | {"losses.json": "1", "result.json": "1"}), first)


@pytest.mark.parametrize(
    ("script", "words", "is_output"),
    [
        ("open('used.yaml', 'w')", "", True),
        ("Path('used.yaml').write_text(text)", "", True),
        ("OmegaConf.save(config, 'used.yaml')", "", True),
        ("", "--save-config used.yaml", True),
        ("open('used.yaml', 'r')\nsave(model)", "", False),
        ("", "--saved-config used.yaml", False),
    ],
)
def test_a_configuration_that_the_script_writes_does_not_count(describe, script, words, is_output):
    first, other = (describe("a", words, {"train.py": script, "used.yaml": time}) for time in "12")
    assert (not difference(other, first)) == is_output


WITH_HYDRA = """
import hydra
from ftkit.runtime.own_files import hash_own_files
hydra.main("conf", "config", None)(lambda _: print(sorted(hash_own_files(b""))))()
"""


@pytest.mark.slow
def test_the_files_that_hydra_has_composed_count_and_its_other_options_do_not(tmp_path):
    (tmp_path / "conf/loss").mkdir(parents=True)
    files = {"train.py": WITH_HYDRA, "conf/config.yaml": "defaults: [loss: a, _self_]"}
    for name, text in (files | {"conf/loss/a.yaml": "w: 1", "conf/loss/b.yaml": "w: 2"}).items():
        (tmp_path / name).write_text(text)
    found = subprocess.check_output([sys.executable, "train.py"], cwd=tmp_path, text=True)
    assert found == "['conf/config.yaml', 'conf/loss/a.yaml']\n"


def test_the_arguments_of_a_notebook_s_kernel_do_not_count(monkeypatch):
    settings, found = Settings.resolve({}), []
    for name in "ab":
        monkeypatch.setattr(sys, "argv", ["/lib/ipykernel_launcher.py", "-f", f"kernel-{name}.json"])
        found.append(own_experiment(settings, [], Training(settings)))
    assert judge_checkpoint(found[0], for_checkpoint(found[1])).is_same


@pytest.mark.parametrize(
    "words",
    [
        "--db-password=hunter2",
        "--db-url postgresql://me:hunter2@db/runs",
        "db.url=me:hunter2@db",
        "--data=https://store/a.tar?sig=hunter2",
        "--dsn=host=db;Pwd=hunter2",
        '--storage={"accessKey":"hunter2"}',
        "--key hunter2",
        "--api-key hunter2==",
        "redis://:hunter2@cache",
    ],
)
def test_nothing_that_is_stored_is_a_password_or_a_fast_hash_of_one(describe, words):
    own = describe("first", words, {"train.py": "os.environ['DB']"}, DB="mysql://me:hunter2@db")
    stored = msgspec.json.encode([replace(own, former=None), for_checkpoint(own)]).decode()
    values = {"mysql://me:hunter2@db", *words.split(), words.partition("=")[2]}
    guesses = [guess for value in values if "hunter2" in value for guess in (value, [value])]
    assert "hunter2" not in stored
    assert [guess for guess in guesses if short_hash(guess) in stored] == []
    assert short_hash(["train.py", *words.split(), None]) not in stored


def test_a_command_without_secrets_keeps_the_hash_that_release_0_7_compares(describe):
    assert describe("first", "--lr 1").command == short_hash(["train.py", "--lr", "1", None])


@pytest.mark.parametrize("edited", ["model/default.yaml", "data/default.yaml", "default.yaml"])
def test_each_of_several_files_with_one_name_counts_in_any_order(describe, edited):
    words = ["--model model/default.yaml", "--data data/default.yaml", "--base default.yaml"]
    files = {word.split()[1]: word for word in words}
    first = describe("first", " ".join(words), files)
    assert not difference(describe("same", " ".join(words[::-1]), files), first)
    other = describe("other", " ".join(words), files | {edited: "# changed"})
    assert difference(other, first) == f"it differs from first in the file {edited}"


MOVES = """
import os, sys
os.makedirs("outputs", exist_ok=True)
os.chdir("outputs")
from ftkit.process.start_folder import start_folders
print(next((folder / "run.yaml").read_text() for folder in start_folders() if (folder / "run.yaml").exists()))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "program"),
    [
        ("exec env -u PWD", "train.py"),
        ("exec env -u PWD", "./code/../train.py"),
        ("env -u PWD", "$PWD/train.py"),
        ("exec", "-m train"),
    ],
)
def test_a_file_is_found_although_the_script_has_changed_folder_before_it_imports_ftkit(
    tmp_path, program, shell
):
    (tmp_path / "code").mkdir()
    (tmp_path / "train.py").write_text(MOVES)
    (tmp_path / "run.yaml").write_text("found")
    ran = subprocess.run(
        f"{shell} {sys.executable} {program}; true",
        shell=True,
        cwd=tmp_path,
        capture_output=True,
        check=False,
    )
    assert ran.stdout == b"found\n"


def test_a_script_that_has_changed_folder_still_compares_its_files(describe):
    first = describe("first", moves=True)
    other = describe("other", files={"run.yaml": "size: ${oc.env:SIZE,4}"}, moves=True)
    assert difference(other, first) == "it differs from first in the file run.yaml"


def as_in_release_0_8(facts, files):
    """Return the identity that ftkit 0.8.0 has stored for the script of `describe`."""
    facts = {"the script's name": "train.py", "checkpoint_dir": None, **facts}
    return Experiment(
        replica_id="old",
        facts={name: short_hash(value) for name, value in facts.items()},
        files={name: short_hash((len(text), text.encode())) for name, text in files.items()},
    )


@pytest.mark.parametrize("moves", [False, True])
def test_an_identity_of_release_0_8_means_what_it_has_meant(describe, moves):
    """It has fast hashes of some secrets, only the last file of a name, and no file after a `chdir`."""
    words = "--db=x://me:pw@db --key k --a a/run.yaml --b b/run.yaml"
    files = {"a/run.yaml": "${oc.env:SIZE}", "b/run.yaml": "b"}
    facts = {f"the argument {flag}": [value] for flag, value in re.findall(r"(--\w+)[ =](\S+)", words)}
    old = as_in_release_0_8(facts, {} if moves else {"train.py": SCRIPT, "run.yaml": "b"})
    saved = for_checkpoint(old)
    same = describe("same", words, files, moves=moves, SIZE="4")
    assert not difference(same, old)
    assert judge_checkpoint(same, saved).is_same
    other = describe("other", words.replace("@db", "@db2"), files | {"b/run.yaml": "c"}, moves=moves)
    named = "the argument --db" + ", the file run.yaml" * (not moves)
    assert difference(other, old).endswith(f" in {named}")
    assert judge_checkpoint(other, saved).why.endswith(f" in {named}")


@pytest.mark.parametrize(
    ("error", "folder"),
    [
        (LookupError("pruned"), "training-2"),
        (RuntimeError("CUDA error: an uncorrectable ECC error"), ""),
        (QuorumTimeout("no peers"), ""),
        (OSError("stale file handle"), ""),
    ],
)
def test_only_the_script_s_own_exception_ends_a_training(job, error, folder, caplog):
    settings = Settings.resolve({}, job=job)
    Training(settings).end_with(error)
    following = Training(settings)
    assert following.folder == folder
    following.warn_of_error()
    assert ("begins another" if folder else "continues its training") in caplog.text
    following.retry_previous()
    assert Training(settings).index == 0


def test_the_training_after_a_study_is_the_same_however_many_trials_its_process_has_run(job):
    settings, folders, runs = Settings.resolve({}, job=job), [], []

    def objective(trial):
        for _ in range(2):
            training = Training(settings)
            folders.append(training.folder)
            runs.append(training.run())
            training.end()
        return 0.0

    pytest.importorskip("optuna").create_study().optimize(objective, n_trials=2)
    assert [folder.partition("/")[2] for folder in folders] == ["", "training-2"] * 2
    assert len(set(folders)) == 4
    assert Training(settings).folder == ""
    last = Finished(version=(1, 1), run_id=runs[-1].id, time=2.0, training=runs[-1].training)
    assert runs[-1].has_ended(last)
    assert not Run(launched=1.0).has_ended(last)


def test_a_file_with_a_password_gets_a_slow_hash_that_still_matches_the_fast_one_of_release_0_9(describe):
    text = "database:\n  password: hunter2\n"
    ours = describe("a", files={"run.yaml": text})
    fast = short_hash((len(text), text.encode()))
    assert fast not in repr(for_checkpoint(ours))
    assert not difference(describe("b", files={"run.yaml": text}), ours)
    assert not difference(ours, replace(ours, files=ours.files | {"run.yaml": fast}))
    assert difference(describe("c", files={"run.yaml": f"{text}a: 1"}), ours).endswith("the file run.yaml")
