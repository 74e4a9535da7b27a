"""The manifests of examples/deploy against a real API server and the real Job controller.

The tests play the scheduler and the kubelet. JobSet's controller is not packaged for conda-forge or Debian,
so the tests create the JobSet's Job themselves. To check the JobSet against its schema too, set JOBSET_CRD to
the file config/components/crd/bases/jobset.x-k8s.io_jobsets.yaml of a JobSet release.
"""

import json
import os
import re
from datetime import datetime, timezone

import pytest
import yaml

from ftkit.etcd.embedded import find_etcd
from tests.deploy.programs import from_conda, from_debian
from tests.deploy.recipes import RECIPES, Training, add_hosts, start_etcd
from tests.deploy.sandbox import Sandbox

pytestmark = pytest.mark.deploy

INDEX = "batch.kubernetes.io/job-completion-index"


def program(name):
    return from_conda(name, "kubernetes-server", "kubernetes-client")


class Cluster:
    def __init__(self, sandbox):
        self.sandbox, folder = sandbox, sandbox.folder
        sandbox.env |= {"KUBECONFIG": str(folder / "kubeconfig"), "KUBECACHEDIR": str(folder / "cache")}
        url = "http://127.0.0.1:2379"
        sandbox.start("store", find_etcd(), "--unsafe-no-fsync")
        sandbox.run(from_debian("openssl"), "genrsa", "-out", "accounts.key", "2048")
        (folder / "tokens.csv").write_text("test,admin,1,system:masters\n")
        flags = f"""--etcd-servers={url} --bind-address=127.0.0.1 --advertise-address=127.0.0.1
            --endpoint-reconciler-type=none --cert-dir=certs --token-auth-file=tokens.csv
            --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=test
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
        sandbox.start("api", program("kube-apiserver"), *flags.split())
        sandbox.wait_until((folder / "certs/apiserver.crt").exists, "the API server writes its certificate")
        for words in (
            "set-cluster test --server=https://127.0.0.1:6443 --certificate-authority=certs/apiserver.crt",
            "set-credentials test --token=test",
            "set-context test --cluster=test --user=test",
            "use-context test",
        ):
            self.kubectl("config", *words.split())
        self.wait_for("get", "--raw", "/readyz")
        flags = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        controllers = "--controllers=job,statefulset,serviceaccount,garbagecollector"
        sandbox.start("controllers", program("kube-controller-manager"), *flags.split(), controllers)
        self.wait_for("get", "serviceaccount", "default")

    def kubectl(self, *words, body=None, check=True):
        return self.sandbox.run(program("kubectl"), *words, input=body and json.dumps(body), check=check)

    def wait_for(self, *words):
        self.sandbox.wait_until(lambda: self.kubectl(*words, check=False).returncode == 0, " ".join(words))

    def get(self, *words):
        return json.loads(self.kubectl("get", *words, "--output=json").stdout)

    def create(self, body):
        """Create an object. The API server refuses unknown fields, and kubectl fails on a warning."""
        self.kubectl("create", "--validate=strict", "--warnings-as-errors", "--filename=-", body=body)

    def pods(self, index):
        return self.get("pods", f"--selector=job-name,{INDEX}={index}")["items"]

    def next_pod(self, index):
        """Wait until the Job controller has created a pod for an index, and mark the pod as running."""
        (pod,) = self.sandbox.wait_until(
            lambda: [pod for pod in self.pods(index) if pod["status"]["phase"] == "Pending"], f"pod {index}"
        )
        name = {"name": pod["metadata"]["name"]}
        self.create({"apiVersion": "v1", "kind": "Binding", "metadata": name, "target": {"name": "node"}})
        self._set_status(pod, phase="Running")
        return pod

    def exit(self, pod, code):
        ended = {"exitCode": code, "finishedAt": f"{datetime.now(timezone.utc):%Y-%m-%dT%H:%M:%SZ}"}
        container = {"name": pod["spec"]["containers"][0]["name"], "state": {"terminated": ended}}
        self._set_status(pod, phase="Failed" if code else "Succeeded", containerStatuses=[container])

    def evict(self, pod):
        name = pod["metadata"]["name"]
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        self.kubectl("create", f"--raw=/api/v1/namespaces/default/pods/{name}/eviction", "-f-", body=body)

    def status(self):
        (job,) = self.get("jobs")["items"]
        return job["status"]

    def _set_status(self, pod, **status):
        patch = json.dumps({"status": status})
        self.kubectl("patch", "pod", pod["metadata"]["name"], "--subresource=status", "--patch", patch)


@pytest.fixture
def cluster(tmp_path):
    with Sandbox(tmp_path) as sandbox:
        yield Cluster(sandbox)


def job_of(recipe):
    """Return a manifest's Job. For a JobSet, that is the Job that JobSet's controller would create."""
    manifest = yaml.safe_load((RECIPES / recipe).read_text())
    if manifest["kind"] == "Job":
        return manifest
    (replicated,) = manifest["spec"]["replicatedJobs"]
    assert replicated["replicas"] == 1, "the failure of one Job would end the others"
    name, spec = manifest["metadata"]["name"], replicated["template"]["spec"]
    if manifest["spec"]["network"]["enableDNSHostnames"]:
        spec["template"]["spec"]["subdomain"] = name
    metadata = {"name": f"{name}-{replicated['name']}-0"}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}


def container_of(pod):
    """Return the command and the environment of a pod's container, resolved as the kubelet does it."""
    (container,) = pod["spec"]["containers"]
    env = {}
    for variable in container["env"]:
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            field, key = re.fullmatch(
                r"metadata\.(\w+)(?:\['(.*)'\])?", source["fieldRef"]["fieldPath"]
            ).groups()
            env[variable["name"]] = pod["metadata"][field][key] if key else pod["metadata"][field]
        else:
            env[variable["name"]] = "a-secret-token" if "secretKeyRef" in source else variable["value"]
    return [re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], word) for word in container["command"]], env


@pytest.mark.parametrize("recipe", ["job.yaml", "jobset.yaml"])
def test_the_exit_code_decides_whether_a_pod_returns_and_no_pod_affects_another(cluster, recipe):
    cluster.create(job_of(recipe))
    final, left, crashed, evicted, finished = (cluster.next_pod(index) for index in range(5))
    cluster.evict(evicted)
    for pod, code in ((final, 2), (finished, 0), (left, 75), (crashed, 1)):
        cluster.exit(pod, code)

    def failures(pod):
        return pod["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"]

    assert (failures(cluster.next_pod(1)), failures(cluster.next_pod(2))) == ("0", "1")
    # These two pods ended last, so any other replacement would exist by now.
    assert [len(cluster.pods(index)) for index in (0, 3, 4)] == [1, 1, 1]
    cluster.exit(evicted, 137)
    assert failures(cluster.next_pod(3)) == "0"
    cluster.sandbox.wait_until(lambda: cluster.status()["active"] == 6, "six pods are active")
    status = cluster.status()
    assert (status["failedIndexes"], status["completedIndexes"], status.get("conditions")) == ("0", "4", None)


def test_a_lone_group_replaces_a_broken_pod_and_ends_after_a_wrong_setting(cluster):
    cluster.create(job_of("jobset-one-group.yaml"))
    cluster.exit(cluster.next_pod(0), 76)
    replacement = cluster.next_pod(0)
    assert len(cluster.pods(1)) == 1
    cluster.exit(replacement, 2)
    cluster.wait_for("wait", "--for=condition=FailureTarget", "job", "--all")


@pytest.mark.parametrize(("recipe", "nodes"), [("job.yaml", 1), ("jobset.yaml", 2)])
def test_the_pods_train_and_an_evicted_group_returns(cluster, recipe, nodes):
    """The containers' commands run as processes, with the pods' host names and variables."""
    sandbox, training = cluster.sandbox, Training(cluster.sandbox, ranks=2 * nodes)
    for part in yaml.safe_load_all((RECIPES / "etcd.yaml").read_text()):
        cluster.create(part)
    servers = sandbox.wait_until(lambda: (pods := cluster.get("pods")["items"])[2:] and pods, "etcd's pods")
    start_etcd(sandbox, {"{hostname}.{subdomain}".format(**p["spec"]): container_of(p)[0] for p in servers})

    job = job_of(recipe)
    job["spec"] |= {"completions": 2 * nodes, "parallelism": 2 * nodes}
    cluster.create(job)
    running = {}

    def start(index):
        pod = cluster.next_pod(index)
        command, env = container_of(pod)
        command[command.index("--nproc-per-node") + 1] = "2"
        env |= {"FTKIT_EXPECTED_REPLICAS": "2", "FTKIT_CHECKPOINT_DIR": str(sandbox.folder / "checkpoints")}
        host, subdomain = pod["spec"]["hostname"], pod["spec"].get("subdomain")
        if index not in running:
            add_hosts(sandbox, f"{host}.{subdomain}.default.svc.cluster.local {host}" if subdomain else host)
        shell = f'hostname {host} && echo $$ >pid-{index} && exec "$@"'
        words = ("unshare", "--uts", "sh", "-c", shell, "sh", *command)
        running[index] = pod, sandbox.start(f"pod-{index}", *words, env=env)

    def end(indexes):
        for pod, process in (running[index] for index in indexes):
            sandbox.wait_until(lambda process=process: process.poll() is not None, "the container exits")
            cluster.exit(pod, process.returncode)
        return {running[index][1].returncode for index in indexes}

    everything, second = range(2 * nodes), range(nodes, 2 * nodes)
    for index in everything:
        start(index)
    training.wait_for({0: 1, 1: 1})
    cluster.evict(running[second[-1]][0])
    sandbox.run("sh", "-c", f"kill $(cat pid-{second[-1]})")
    assert end(second) == {75}
    for index in second:
        start(index)
    training.wait_for({0: 1, 1: 2})
    training.finish(0)
    assert end(everything) == {0}
    training.check_model(0, 1)
    cluster.wait_for("wait", "--for=condition=Complete", "job", job["metadata"]["name"])


@pytest.mark.skipif(
    "JOBSET_CRD" not in os.environ, reason="JOBSET_CRD does not name the file of JobSet's CRD"
)
def test_the_jobset_matches_its_schema(cluster):
    cluster.kubectl("create", "--filename", os.path.abspath(os.environ["JOBSET_CRD"]))
    cluster.wait_for("get", "jobsets")
    manifest = yaml.safe_load((RECIPES / "jobset.yaml").read_text())
    cluster.create(manifest)
    manifest["metadata"]["name"] = "misspelled"
    manifest["spec"]["replicatedJobs"][0]["template"]["spec"]["podFailurPolicy"] = {}
    with pytest.raises(AssertionError, match="unknown field"):
        cluster.create(manifest)
