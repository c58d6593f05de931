"""The standby's Helm values from `init`, with Teleport's own chart and a real kube-apiserver."""

import json

from sandbox import CLUSTER, REGIONS, Sandbox, driftless, figure, given, until

IMAGE = "registry.example.com/driftless:1"
VALUES = f"""\
clusterName: {CLUSTER}
chartMode: aws
aws:
  region: {REGIONS[0]}
  backendTable: teleport
  auditLogTable: events
  sessionRecordingBucket: sessions
  backups: true
  dynamoAutoScaling: true
  readMinCapacity: 20
  readMaxCapacity: 200
  readTargetValue: 50.0
  writeMinCapacity: 30
  writeMaxCapacity: 300
  writeTargetValue: 60.0
authentication:
  secondFactor: webauthn
podSecurityPolicy:
  enabled: false
auth:
  teleportConfig:
    teleport:
      storage:
        retention_period: 61320h
"""


class Chart(Sandbox):
    def kubectl(self, *words):
        return self.start("kubectl", "--server=https://localhost:6443", "--token=planted-token",
                          f"--certificate-authority={self.ca}", *words)

    def start_kubernetes(self):
        self.serve(2379, "etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        tokens = self.write("tokens.csv", "planted-token,admin,1,system:masters\n")
        server = self.serve(
            6443, "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--token-auth-file={tokens}",
            f"--tls-cert-file={self.certificate}", f"--tls-private-key-file={self.key}",
            f"--service-account-key-file={self.certificate}", f"--service-account-signing-key-file={self.key}",
            "--service-account-issuer=https://localhost", "--advertise-address=192.0.2.1",
            "--service-cluster-ip-range=10.0.0.0/24")
        until("kube-apiserver is ready", lambda: self.kubectl("get", "--raw=/readyz").succeeds(), server)

    def apply(self, values, *options):
        """Renders the chart, and returns the objects as the server has accepted them."""
        manifests = self.call("helm", "template", "teleport", given("TELEPORT_CHART"), "--values", values)
        file = self.write("manifests.yaml", manifests)
        answer = json.loads(self.kubectl("apply", "--validate=strict", "-o=json", "-f", file, *options).output())
        return {(item["kind"], item["metadata"]["name"]): item for item in answer["items"]}

    def test_kubernetes_accepts_the_standby_with_its_gate(self):
        self.start_kubernetes()
        first = self.apply(self.write("values.yaml", VALUES), "--dry-run=server")
        self.call(driftless(), "init", "--helm-values", "values.yaml", "--to", REGIONS[1], "--enable-streams",
                  "--gate-image", IMAGE, "-o", "clone.yaml")
        standby = self.apply("clone-standby.yaml")

        before, after = (objects["ConfigMap", "teleport-auth"]["data"]["teleport.yaml"] for objects in (first, standby))
        self.assertEqual(after, before.replace(*REGIONS).replace("s3://sessions", f"s3://sessions-{REGIONS[1]}"))

        spec = standby["Deployment", "teleport-auth"]["spec"]["template"]["spec"]
        [gate] = [container for container in spec["initContainers"] if container["image"] == IMAGE]
        words = gate.get("command", []) + gate.get("args", [])
        self.assertLessEqual({"gate", "--wait"}, set(words))
        [config] = [word for word in words if word.endswith(".yaml")]
        self.assertTrue(any(config.startswith(mount["mountPath"] + "/") for mount in gate["volumeMounts"]), gate)
        # No controller runs here, and a pod must pass more checks than a deployment's template.
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "auth"}, "spec": spec}
        self.kubectl("create", "-f", self.write("pod.json", json.dumps(pod))).output()

        version = json.loads(self.kubectl("get", "--raw=/version").output())["gitVersion"]
        figure(f"teleport chart: kube-apiserver {version} accepts {len(standby)} objects, and the auth pod with gate")
