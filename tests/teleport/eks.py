"""The commands of docs/how-to/eks.md, beside a live cluster. This proof plays the kubelet, with plain processes."""

import base64
import json
import re

import aws
import cluster
from kubernetes import Kubernetes
from sandbox import CLUSTER, REGIONS, ROOT, driftless, figure, free_port, given, until

STORAGE = f"""\
  storage:
    type: dynamodb
    region: {REGIONS[0]}
    table_name: teleport
    audit_events_uri: ["dynamodb://events"]
    audit_sessions_uri: s3://sessions"""
# The same cluster as Helm values.
VALUES = {
    "clusterName": CLUSTER,
    "chartMode": "aws",
    "aws": {"region": REGIONS[0], "backendTable": "teleport", "auditLogTable": "events", "sessionRecordingBucket": "sessions"},
    "authentication": {"secondFactor": "webauthn"},
    "proxyListenerMode": "multiplex",
    "sessionRecording": "node-sync",
    "auth": {"teleportConfig": {"auth_service": {"client_idle_timeout": "45m", "tokens": [f"node:{cluster.TOKEN}"]}}},
    "podSecurityPolicy": {"enabled": False},
    "validateConfigOnDeploy": False,
    # Both releases are in one cluster here, so their ClusterRoles would collide.
    "rbac": {"create": False},
}


class Eks(Kubernetes):
    def container(self, pod, name, *command):
        """Starts a container's command, with a folder instead of each volume, and a port of its own."""
        host, spec = pod["metadata"]["name"], pod["spec"]
        [container] = [one for one in spec["containers"] if one["name"] == name]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        local, secrets = {"0.0.0.0:9464": f"0.0.0.0:{free_port()}"}, {}
        for mount in container["volumeMounts"]:
            volume = volumes[mount["name"]]
            folder = self.folder / volume.get("persistentVolumeClaim", {}).get("claimName", f"{mount['name']}-{host}")
            if "secret" in volume and not folder.exists():
                data = self.get("secret", volume["secret"]["secretName"])["data"]
                secrets |= {folder / key: base64.b64decode(value).decode() for key, value in data.items()}
            folder.mkdir(exist_ok=True)
            local[mount["mountPath"]] = str(folder)

        def localize(text):
            return re.sub("|".join(map(re.escape, local)), lambda found: local[found[0]], text)

        for path, text in secrets.items():
            self.write(path, localize(text))
        variables = {one["name"]: localize(one["value"]) for one in container["env"]}
        if name == "drill":
            variables["PATH"] = f"{given('TELEPORT').parent}:{self.environment['PATH']}"
        words = command or container.get("command", ["driftless"]) + container.get("args", [])
        return self.start("unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', host, *words, name=host, **variables)

    def step(self, variables, block, expected):
        if found := re.fullmatch(r"kubectl .* exec (\S+) -- (.*)\n", block):
            pod = self.pod(found[1])

            def execute():
                return self.container(pod, "commands", *found[2].split())

            if found[2] == "driftless status":
                run = self.container(pod, "run")
                until("all pipelines follow", lambda: (status := execute()).succeeds() and expected in status.output()
                      and status.output().count("following") == 3, run)
                passive = self.pod("driftless-1")
                run = self.container(passive, "run")
                until("the other pod is passive",
                      lambda: "passive" in self.container(passive, "commands", "driftless", "status").output(), run)
            return execute().output()
        process = self.start("bash", "-euc", variables + block)
        for sign, prefix, name in [(" test driftless", "driftless-test", "check"), (" create job", "first-drill", "drill")]:
            if sign in block:
                pod = self.pod(prefix, process)
                self.container(pod, name).output()
                self.complete(pod)
        return process.output()

    def test_the_guide_leads_to_a_rehearsed_standby(self):
        self.start_kubernetes()
        self.define_monitoring()
        self.start_controllers()
        first, _ = aws.start(self)
        first.create_bucket("sessions")
        home = cluster.Machine(self, "home", cluster.configure(self, STORAGE))
        home.start()
        home.wait()
        # The guide's names for the checkout, Teleport's chart and the program.
        links = {"driftless": ROOT, "teleport/teleport-cluster": given("TELEPORT_CHART"), "bin/driftless": driftless()}
        for name, target in links.items():
            (self.folder / name).parent.mkdir(exist_ok=True)
            (self.folder / name).symlink_to(target)
            self.addCleanup((self.folder / name).unlink)
        self.environment["PATH"] = f"{self.folder}/bin:{self.environment['PATH']}"
        self.call("helm", "--kube-context=first", "install", "teleport", given("TELEPORT_CHART"),
                  "-f", self.write("live.json", json.dumps(VALUES)))

        guide = (ROOT / "docs/how-to/eks.md").read_text()
        (variables, _), *blocks = re.findall(r"```console\n([^`]*)```(?:\s+```text\n([^`]*)\n```)?", guide)
        steps = [(block, expected) for block, expected in blocks if not re.search(r"(?m)^(aws|tofu) ", block)]
        self.assertEqual(len(blocks) - len(steps), 2)
        for name, values in aws.MODULE_OUTPUTS.items():
            self.write(f"{name}-aws.yaml", json.dumps(values))
        for block, expected in steps:
            self.assertIn(expected, self.step(variables, block, expected), block)

        for name in ("driftless", "teleport"):
            role = self.get("serviceaccount", name)["metadata"]["annotations"]["eks.amazonaws.com/role-arn"]
            self.assertEqual(role, f"arn:aws:iam::123456789012:role/standby-{name}")
        config = base64.b64decode(self.get("secret/driftless")["data"]["clone.yaml"]).decode()
        self.assertTrue((self.folder / ".local/share/driftless/keys/journal.key").read_text().strip() in config, "the upgrade has lost the key")
        home.process.end()
        first.client("dynamodb").delete_table(TableName="teleport")
        self.assertFalse(self.container(self.pod("driftless-test"), "check").succeeds(), "`helm test` passes without a source")
        figure(f"teleport on EKS: {len(steps)} of the guide's {len(blocks)} blocks of commands ran, and the drill passed")
