"""Follows docs/kubernetes.md inside tools/kubernetes/node, with a Choria broker and Choria servers.

    manual.py tokens|certificates QUARTERMASTER CHORIA

It works in the current folder. The processes that it starts end with the node.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

NETWORK, PROGRAM, CHORIA = sys.argv[1:]
USES_TOKENS = NETWORK == "tokens"
REPOSITORY = Path(__file__).resolve().parents[3]
ON_MACHINE = REPOSITORY / "tests/choria/support/on-machine"
CHART = REPOSITORY / "packaging/helm/quartermaster"
VERSION = re.search(r"appVersion: (.*)", (CHART / "Chart.yaml").read_text())[1]
IMAGE = "registry.example.net/quartermaster"
PODS = ["quartermaster-0", "quartermaster-1", "quartermaster-2"]
# Seconds. It only matters if the test fails.
PATIENCE = 400
MAX_SERVERS = 60

servers = []


def manual(words):
    """The first code block of the manual that has these words."""
    page = (REPOSITORY / "docs/kubernetes.md").read_text()
    blocks = re.findall(r"```\w*\n(.*?)```", page, re.DOTALL)
    return next(block for block in blocks if words in block).replace("choria.example.net", "192.0.2.1")


def attempt(script, stdin=""):
    command = ["bash", "-eo", "pipefail", "-c", script]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=PATIENCE, check=False)


def run(script):
    result = attempt(script)
    assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
    return result.stdout


def start(log, *command):
    # The lab's servers end when their input is closed.
    with open(log, "w") as output:
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output)


def wait_for(what, condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(1)


def get(resource):
    return json.loads(run(f"kubectl get {resource} -o json"))


def quartermaster(arguments, pod=PODS[0]):
    return run(f"kubectl exec {pod} -- quartermaster {arguments}")


def status():
    """Empty unless all replicas answer."""
    result = attempt(manual("quartermaster status").strip() + " --json")
    report = json.loads(result.stdout) if result.returncode == 0 else {"answers": []}
    return report if len(report["answers"]) == len(PODS) else {}


def follow_logs(label):
    """Copies the log of each pod into a file, until the pod ends."""
    logs = [Path(f"{pod}-{label}.log") for pod in PODS]
    for pod, log in zip(PODS, logs):
        start(log, "kubectl", "logs", "--follow", pod)
    return logs


class Server:
    def __init__(self):
        self.name = f"web{len(servers) + 1}.example.net"
        self.folder = Path("servers", self.name).absolute()
        self.folder.mkdir(parents=True)
        shutil.copy("image/provisioning.jwt", self.folder)
        self.process = start(self.folder / "log", ON_MACHINE, self.folder, CHORIA, "server", "--config=/etc/choria/server.conf")

    def credential(self):
        return (self.folder / ("server.jwt" if USES_TOKENS else "ssl/certificate.pem")).read_text()

    def provisioned_by(self):
        """The pod of each of its provisionings, according to Choria's log."""
        return re.findall(r"Restarting server via request .*\((quartermaster-\d)", (self.folder / "log").read_text())


def add_servers(count):
    for _ in range(count):
        servers.append(Server())


def wait_until_all_serve():
    def is_settled():
        report = status()
        if not report or not report["verdict"]["is_good"]:
            return False
        return all(
            answer["outlook"]["same"] == len(servers)
            and answer["rollout"]["requested"] == answer["rollout"]["unconfirmed"] == 0
            for answer in report["answers"]
        )

    def all_answer():
        replies = run("client/choria req rpcutil ping --senders || true")
        return sorted(replies.splitlines()) == sorted(server.name for server in servers)

    run("kubectl rollout status statefulset quartermaster")
    wait_for("a good verdict about all servers", is_settled)
    wait_for("all servers to answer Choria's client", all_answer)
    for pod in get("pods")["items"]:
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, pod["status"]


def prepare():
    os.environ.update(USER="ann", PATH=f"{Path(PROGRAM).parent}:{Path(CHORIA).parent}:{os.environ['PATH']}")
    run(f"ctr images tag localhost/quartermaster:{VERSION} {IMAGE}:{VERSION} {IMAGE}:next")
    subprocess.run(["helm", "package", CHART], check=True)
    os.rename(f"quartermaster-{VERSION}.tgz", f"quartermaster-chart-{VERSION}.tgz")


def install():
    run(manual("quartermaster init").strip() + ("" if USES_TOKENS else " --certificates"))
    shutil.copytree("broker", "/etc/choria/broker", dirs_exist_ok=True)
    start("broker.log", CHORIA, "broker", "run", "--config", "/etc/choria/broker/broker.conf")

    Path("values.yaml").write_text(manual("replicas: 3"))
    run(manual("helm install"))
    add_servers(4)
    wait_until_all_serve()
    Path("status.txt").write_text(run(manual("quartermaster status")))


def check_only_warns_of_page():
    faults = json.loads(quartermaster("check --connect --json"))["faults"]
    assert [(fault["severity"], fault["key"]) for fault in faults] == [("warning", "listen")], faults


def delete_pods(names):
    """Returns when they have ended. kubectl 1.34 may wait for a pod's successor instead, and never return."""

    def ids():
        pods = [pod["metadata"] for pod in get("pods")["items"]]
        return {pod["uid"] for pod in pods if pod["name"] in names}

    old = ids()
    run("kubectl delete pod --wait=false " + " ".join(names))
    wait_for(f"the end of {names}", lambda: old.isdisjoint(ids()))


def each_replica_renews():
    for pod in PODS:
        # The other two can't return while the node takes no pods.
        run("kubectl cordon node")
        delete_pods(set(PODS) - {pod})

        before = [server.credential() for server in servers]
        quartermaster("reprovision --all --wait --reason test", pod)

        for server, credential in zip(servers, before):
            assert server.provisioned_by()[-1] == pod, (pod, server.provisioned_by())
            assert server.credential() != credential, (pod, server.name)

        run("kubectl uncordon node")
        wait_until_all_serve()


def change_files():
    rules = Path("provisioner/rules.yaml")
    rules.write_text(rules.read_text().replace("  configuration:\n", "  configuration:\n    ttl: 77\n", 1))
    run(manual("kubectl replace"))

    wait_for("a good verdict", lambda: status().get("verdict", {}).get("is_good"))
    quartermaster("reprovision --outdated --wait --reason test")
    wait_until_all_serve()
    for server in servers:
        assert "ttl=77\n" in (server.folder / "server.conf").read_text(), server.name


def upgrade_during_batch():
    values = manual("replicas: 3").replace("image:\n", "image:\n  tag: next\n") + manual("extraVolumes")
    Path("values.yaml").write_text(values)
    run("kubectl create configmap inventory --from-literal hosts.csv=name,site")
    earlier = {server.name: len(server.provisioned_by()) for server in servers}
    old_logs = follow_logs("old")

    add_servers(6)
    quartermaster("reprovision --reason test " + " ".join(earlier))
    upgrade = start("upgrade.log", "sh", "-ec", manual("helm upgrade"))

    wait_for("the first pod to stop", lambda: get("statefulset quartermaster")["status"].get("currentReplicas") != 3)
    awaited = [server for server in servers if len(server.provisioned_by()) == earlier.get(server.name)]
    assert awaited, "the upgrade did not overlap the renewals"

    # Servers come in bursts whenever a pod stops, starts or becomes ready, however fast this machine is.
    seen = set()

    def feed_batch():
        progress = json.dumps(get("statefulset quartermaster")["status"])
        if progress not in seen and len(servers) < MAX_SERVERS:
            seen.add(progress)
            add_servers(3)
        return upgrade.poll() is not None

    wait_for("the upgrade", feed_batch)
    assert upgrade.returncode == 0, Path("upgrade.log").read_text()
    new_logs = follow_logs("new")
    wait_until_all_serve()

    for server in servers:
        assert len(server.provisioned_by()) == earlier.get(server.name, 0) + 1, (server.name, server.provisioned_by())
    for label, logs in [("old", old_logs), ("new", new_logs)]:
        text = "".join(log.read_text() for log in logs)
        batch = set(re.findall(r"Provisioned ([\w.]+)", text)) - set(earlier)
        print(f"the {label} pods provisioned {len(batch)} of {len(servers) - len(earlier)} new servers")
        assert batch, "the upgrade did not overlap the batch"


def values_reach_pods():
    for pod in PODS:
        spec = get(f"pod {pod}")["spec"]
        assert spec["containers"][0]["image"] == f"{IMAGE}:next"
        assert spec["imagePullSecrets"] == [{"name": "registry"}]
        assert "podAntiAffinity" in spec["affinity"]
        assert run(f"kubectl exec {pod} -- printenv NO_COLOR") == "1\n"
        assert run(f"kubectl exec {pod} -- cat /srv/inventory/hosts.csv") == "name,site"


def budget_limits_evictions():
    def evict(pod):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return attempt(f"kubectl create --raw /api/v1/namespaces/default/pods/{pod}/eviction -f -", json.dumps(eviction))

    wait_for("the budget", lambda: get("pdb quartermaster")["status"]["disruptionsAllowed"] == 1)
    run("kubectl cordon node")
    evict(PODS[2]).check_returncode()
    refused = evict(PODS[1])
    assert "would violate the pod's disruption budget" in refused.stderr, refused

    run("kubectl uncordon node")
    wait_for("the pod to return", lambda: get("pdb quartermaster")["status"]["disruptionsAllowed"] == 1)
    wait_until_all_serve()


def describe_failure():
    Path("pods.log").write_text(attempt("kubectl describe pods").stdout)
    for pod in PODS:
        Path(f"{pod}.log").write_text(attempt(f"kubectl logs {pod}").stdout)
    print(attempt("kubectl get pods\n" + manual("quartermaster status")).stdout)


def main():
    # It writes to /etc and changes the cluster of kubectl.
    if os.environ.get("QM_UNSHARED") != "node":
        sys.exit("run this with tools/kubernetes/node")

    began = time.monotonic()
    try:
        for step in [
            prepare,
            install,
            each_replica_renews,
            change_files,
            upgrade_during_batch,
            values_reach_pods,
            check_only_warns_of_page,
            budget_limits_evictions,
        ]:
            step()
            print(f"{NETWORK}: {step.__name__} passed at {time.monotonic() - began:.0f} s", flush=True)
    except BaseException:
        describe_failure()
        raise


if __name__ == "__main__":
    main()
