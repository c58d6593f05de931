"""The standby's Helm values from `init`, with Teleport's own chart and a real kube-apiserver."""

import json
import re

from kubernetes import Kubernetes
from sandbox import CLUSTER, REGIONS, driftless, figure, given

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


class Chart(Kubernetes):
    def apply(self, values, *options):
        """Renders the chart, and returns the objects as the server has accepted them."""
        manifests = self.call("helm", "template", "teleport", given("TELEPORT_CHART"), "--values", values)
        file = self.write("manifests.yaml", manifests)
        answer = json.loads(self.kubectl("apply", "--validate=strict", "-o=json", "-f", file, *options).output())
        return {(item["kind"], item["metadata"]["name"]): item for item in answer["items"]}

    def test_kubernetes_accepts_the_standby_with_its_gate(self):
        self.start_kubernetes()
        first = self.apply(self.write("values.yaml", VALUES), "--dry-run=server")
        self.call(driftless(), "init", "--helm-values", "values.yaml", "--standby", REGIONS[1], "--enable-streams",
                  "--gate-image", IMAGE, "-o", "clone.yaml")
        standby = self.apply("clone-standby.yaml")

        before, after = (objects["ConfigMap", "teleport-auth"]["data"]["teleport.yaml"] for objects in (first, standby))
        moved = before.replace(*REGIONS).replace("s3://sessions", f"s3://sessions-{REGIONS[1]}")
        scaling = r"(?m)^ *(auto_scaling|billing_mode|(read|write)_(min_capacity|max_capacity|target_value)):.*\n"
        self.assertEqual(re.sub(scaling, "", after), re.sub(scaling, "", moved))
        self.assertNotIn("auto_scaling: true", after)

        spec = standby["Deployment", "teleport-auth"]["spec"]["template"]["spec"]
        [gate] = [container for container in spec["initContainers"] if container["image"] == IMAGE]
        words = gate.get("command", []) + gate.get("args", [])
        self.assertLessEqual({"gate", "--wait"}, set(words))
        [config] = [word for word in words if word.endswith(".yaml")]
        self.assertTrue(any(config.startswith(mount["mountPath"] + "/") for mount in gate["volumeMounts"]), gate)
        # No controller runs here, and a pod must pass more checks than a deployment's template.
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "auth"}, "spec": spec}
        self.kubectl("create", "-f", self.write("pod.json", json.dumps(pod))).output()

        version = self.version()
        figure(f"teleport chart: kube-apiserver {version} accepts {len(standby)} objects, and the auth pod with gate")
