"""Checks the Dockerfile, the Helm chart and the JobSet example. Run with `make test-extra SUITE=kubernetes`, as root.

A real API server validates the objects. No image is built and no kubelet runs: see containers.py for what does.
Set TESTS_IMAGE_DIR to keep the installed packages between runs.
"""

import contextlib
import json
import os
import secrets
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from containers import ROOT, Cluster, Image, inside, network_namespace, run
from support import conda_tools
from support.children import wait_until
from support.hub_models import download_model

from hf_diloco.links.port.token import make_certificate
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

EXAMPLES = ROOT / "examples" / "cluster" / "kubernetes"
CHART = EXAMPLES / "chart"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"  # of examples/quickstart.py
PATIENCE_SECONDS = 900
EVALUATE = """
import transformers
from examples.quickstart import load_lines
lines = load_lines()[::8]
found = transformers.pipeline("text-classification", "/runs/run/model")(lines["text"], truncation=True, max_length=16)
print(sum((one["label"] == "comment") == label for one, label in zip(found, lines["label"])) / len(found))
"""
HUB_CACHE = {
    "volumes": [{"name": "hub", "persistentVolumeClaim": {"claimName": "hub"}}],
    "volumeMounts": [{"name": "hub", "mountPath": "/hub", "readOnly": True}],
    "env": [
        {"name": name, "value": value}
        for name, value in {"HF_HUB_CACHE": "/hub", "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}.items()
    ],
}
EVERYTHING = {
    **HUB_CACHE,
    "envFrom": [{"secretRef": {"name": "aws"}}],
    "imagePullSecrets": [{"name": "registry"}],
    "serviceAccountName": "default",
    "script": ["train.py", "--name", 'a: "b" #{{c}}\n- d'],
    "syncer": {"shards": 2, "advertise": ["a:1", "b:2"], "mirror": "s3://a/b", "service": {"type": "LoadBalancer"}},
    "learners": {
        "gpus": 8,
        "storage": {"size": "1Ti", "className": "fast"},
        "jobLabels": {"kueue.x-k8s.io/queue-name": "spot"},
        "nodeSelector": {"cloud.google.com/gke-spot": "true"},
        "tolerations": [{"key": "spot", "operator": "Exists"}],
    },
}


@pytest.fixture(scope="module")
def tools():
    return conda_tools.require("etcd", "kubernetes-client", "kubernetes-helm", "kubernetes-server")


def call(*command, stdin=None, fails=False):
    done = subprocess.run(list(map(str, command)), input=stdin, capture_output=True, text=True)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    assert fails or "Warning" not in done.stderr, done.stderr
    return done.stderr if fails else done.stdout


def render(tools, release, values, fails=False):
    text = call(tools / "helm", "template", release, CHART, "-f-", stdin=json.dumps(values), fails=fails)
    return text if fails else list(filter(None, yaml.safe_load_all(text)))


@pytest.fixture
def api(tools, tmp_path):
    """Start etcd and an API server, and yield a function that runs kubectl or helm in a `restricted` namespace."""
    key, token, config = tmp_path / "key.pem", secrets.token_hex(16), tmp_path / "kubeconfig"
    key.write_text(make_certificate())
    (tmp_path / "tokens").write_text(f"{token},admin,1,system:masters\n")
    settings = {
        "clusters": [{"name": "a", "cluster": {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}}],
        "users": [{"name": "a", "user": {"token": token}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a", "namespace": "run"}}],
        "current-context": "a",
    }
    config.write_text(json.dumps(settings))
    config.chmod(0o600)
    etcd = [tools / "etcd", f"--data-dir={tmp_path}/etcd"]
    server = [
        tools / "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={tmp_path}/certificates",
        f"--token-auth-file={tmp_path}/tokens", "--service-account-issuer=https://localhost",
        f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}", "--bind-address=127.0.0.1",
        "--advertise-address=10.0.0.1", "--service-cluster-ip-range=10.96.0.0/24",
    ]  # fmt: skip
    with contextlib.ExitStack() as stack:
        there = [*inside(stack.enter_context(network_namespace())), "env", f"KUBECONFIG={config}", f"HOME={tmp_path}"]
        log = stack.enter_context((tmp_path / "servers.log").open("wb"))
        for command in (etcd, server):
            process = stack.enter_context(subprocess.Popen([*there, *command], stdout=log, stderr=log))
            stack.callback(process.kill)

        def client(program, *words, **options):
            return call(*there, tools / program, *words, **options)

        def is_ready():
            assert process.poll() is None, (tmp_path / "servers.log").read_text()[-2000:]
            return not subprocess.run(
                [*there, tools / "kubectl", "get", "--raw=/readyz"], capture_output=True
            ).returncode

        wait_until(is_ready, "the API server")
        client("kubectl", "create", "namespace", "run")
        levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        client("kubectl", "label", "namespace", "run", *levels)
        client("kubectl", "create", "serviceaccount", "default")
        yield client


def test_api_server_accepts_the_jobs_and_their_pods(api, tools):
    releases = {
        "plain": {},
        "full": EVERYTHING,
        "mirrored": {"syncer": {"mirror": "s3://a/b", "storage": {"size": ""}}, "learners": {"gpus": 0}},
        "more": {"syncer": {"address": "run.example:29600"}, "learners": {"firstId": 10}},
    }
    for name, values in releases.items():
        values = {"image": "hf-diloco", **values}
        api(
            "kubectl",
            "create",
            "--dry-run=server",
            "--validate=strict",
            "-f-",
            stdin=yaml.dump_all(render(tools, name, values)),
        )
        api("helm", "install", name, CHART, "-f-", stdin=json.dumps(values))
    api("helm", "upgrade", "plain", CHART, "--reuse-values", "--set=learners.count=3")  # a Job's pod is immutable
    jobset = yaml.safe_load((EXAMPLES / "jobset.yaml").read_text().replace("NUMBER", "7"))
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "jobset"}}
    api("kubectl", "create", "-f-", stdin=json.dumps(job | jobset["spec"]["replicatedJobs"][0]["template"]))

    jobs = json.loads(api("kubectl", "get", "jobs", "-ojson"))["items"]
    pods = {job["metadata"]["name"]: job["spec"]["template"]["spec"] for job in jobs}
    assert {name for name in pods if name.startswith(("plain", "more"))} == {
        "plain-syncer", "plain-learner-0", "plain-learner-1", "plain-learner-2", "more-learner-10", "more-learner-11",
    }  # fmt: skip
    assert pods["full-learner-1"]["containers"][0]["command"][-3:] == EVERYTHING["script"]
    assert pods["full-learner-1"]["containers"][0]["resources"]["limits"] == {"nvidia.com/gpu": "8"}
    assert [name for name, pod in pods.items() if "syncer-secret" in str(pod) and not name.endswith("syncer")] == []

    def manifest(name, spec):
        return json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    for name, pod in pods.items():  # Pod Security is enforced on pods, which only a controller would create
        api("kubectl", "create", "-f-", stdin=manifest(name, pod))
    unrestricted = manifest("unrestricted", pods["plain-syncer"] | {"securityContext": {}})
    assert 'violates PodSecurity "restricted' in api("kubectl", "create", "-f-", stdin=unrestricted, fails=True)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": ""}, "Set `image`"),
        ({"learner": {"count": 1}}, "learner"),
        ({"script": ["train.py", "--max_steps", 1000000]}, "string"),
        ({"syncer": {"address": "a:1"}}, "set learners.firstId"),
        ({"syncer": {"storage": {"size": ""}}}, "needs syncer.mirror"),
        ({"syncer": {"shards": 2, "advertise": ["a:1"]}}, "one address for each"),
    ],
)
def test_mistakes_in_the_values_are_rejected(tools, values, message):
    assert message in render(tools, "a", {"image": "hf-diloco", **values}, fails=True)


@pytest.mark.parametrize(("gpus", "flags"), [(0, []), (8, ["--gpus-per-learner=8"])])
def test_learners_require_their_gpus_and_a_misconfigured_syncer_is_not_retried(tools, gpus, flags):
    objects = render(tools, "a", {"image": "hf-diloco", "learners": {"gpus": gpus}})
    jobs = {one["metadata"]["name"]: one["spec"] for one in objects if one["kind"] == "Job"}
    command = jobs["a-learner-0"]["template"]["spec"]["containers"][0]["command"]
    assert [word for word in command if word.startswith("--gpus")] == flags
    rule = jobs["a-syncer"]["podFailurePolicy"]["rules"][-1]
    assert (rule["action"], rule["onExitCodes"]["values"]) == ("FailJob", [2])


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    kept = os.environ.get("TESTS_IMAGE_DIR")
    root = Path(kept) if kept else tmp_path_factory.mktemp("image")
    root.mkdir(exist_ok=True)
    root.chmod(0o755)
    yield Image(root)
    if not kept:
        shutil.rmtree(root)


@pytest.mark.parametrize("user", [None, "2000:2000"])
def test_image_runs_as_an_unprivileged_user(image, user):
    script = "id -u; touch /app/a /out/a /runs/a ~/a; rm /app/a /out/a /runs/a ~/a; hf-diloco --version"
    output = call(*image.command(["sh", "-ec", script], user or image.user, {}, []))
    assert output.startswith(f"{2000 if user else 1000}\nhf-diloco ")


def test_pods_fine_tune_through_a_preemption_and_a_new_syncer(image, tools, tmp_path):
    download_model(MODEL, tmp_path / "hub")
    run(*image.command(["hf-diloco", "token", "create", "/out/credentials"], "0:0", {}, [(tmp_path, "/out", "rw")]))
    shutil.copy(Path(__file__).with_name("train_classifier.py"), tmp_path / "hub")
    common = {**HUB_CACHE, "image": "hf-diloco", "script": ["/hub/train_classifier.py"]}
    (gate := tmp_path / "hub" / "gate").touch()
    syncer = {"shards": 2, "args": ["--expected-learners=2", "--link-timeout-seconds=30"]}
    objects = render(tools, "a", common | {"syncer": syncer, "learners": {"count": 1, "gpus": 0}})
    objects += render(
        tools,
        "b",
        common | {"syncer": {"address": "a-syncer:29600"}, "learners": {"count": 1, "firstId": 1, "gpus": 0}},
    )
    with Cluster(image, objects, tmp_path, {"diloco-credentials": tmp_path / "credentials"}) as cluster:
        cluster.connect()
        pods = {job: cluster.start(job) for job in ("a-learner-0", "b-learner-1", "a-shard-1")}

        def until(condition, what):
            def check():
                for pod in pods.values():
                    assert not pod.process.poll(), pod.text()
                return condition()

            wait_until(check, what, PATIENCE_SECONDS)

        def status():
            path = tmp_path / "a-syncer" / "run"
            return RunDirectory(path, create=False).load_status() if path.exists() else None

        until(lambda: all("Waiting" in pods[job].text() for job in ("a-learner-0", "b-learner-1")), "the learners")
        pods["a-syncer"] = cluster.start("a-syncer")
        until(lambda: (now := status()) and sum(row.tokens_merged > 0 for row in now.learners) == 2, "merges")

        preempted = pods.pop("b-learner-1")
        assert preempted.delete() == 75, preempted.text()
        until(lambda: not status().learners[1].is_connected, "the status")
        row = status().learners[1]
        print(f"preempted after {row.tokens_trained} tokens: {row.tokens_merged} merged, {row.tokens_lost} lost")
        assert (row.tokens_merged, row.tokens_lost) == (row.tokens_trained, 0)
        assert list(preempted.log.parent.glob("own/model/**/checkpoint-*/optimizer.pt"))

        for job, code in (("a-syncer", 1), ("a-shard-1", 75)):
            old = pods.pop(job)
            assert old.delete() == code, old.text()
        pods |= {job: cluster.start(job) for job in ("a-shard-1", "a-syncer", "b-learner-1")}
        until(lambda: "Joining as" in pods["b-learner-1"].text(), "the new syncer")
        until(lambda: any(new.tokens_trained > row.tokens_trained for new in status().learners[1:]), "a rejoin")
        gate.unlink()
        until(lambda: all(pod.process.poll() == 0 for pod in pods.values()), "the end of the run")
    final = status()
    print(final.coverage, final.learners)
    assert (final.state, final.syncer_restarts) == ("finished", 0)  # a graceful stop is not counted
    assert final.learners[1].tokens_merged > row.tokens_merged
    assert [learner.tokens_lost for learner in final.learners] == [0, 0]
    mounts = [(tmp_path / "a-syncer", "/runs", "ro")]
    accuracy = float(call(*image.command(["python3", "-c", EVALUATE], image.user, {"OMP_NUM_THREADS": "1"}, mounts)))
    print(f"accuracy of the global model on the training data: {accuracy:.2f}")
    assert accuracy > 0.95
