"""driftless's own chart, on a kube-apiserver that enforces the Pod Security Standard `restricted`. No container runs."""

import json
import re

from kubernetes import Kubernetes
from sandbox import ROOT, figure

CHART = ROOT / "packaging/chart"
EVERYTHING = CHART / "ci/everything-values.yaml"


class Release(Kubernetes):
    def helm(self, *words):
        """The server only warns of an unknown field, and of a template whose pods it will refuse."""
        process = self.start("helm", *words)
        output = process.output()
        self.assertNotRegex(process.err.read_text(), "(?i)warning")
        return output

    def test_the_chart_installs_at_the_restricted_level(self):
        self.start_kubernetes()
        self.define_monitoring()
        controllers = self.start_controllers()
        levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        self.kubectl("label", "namespace", "teleport", *levels).output()
        # The archive must have the rules and the dashboard, to which the folder only links.
        self.call("helm", "package", CHART)
        [chart] = self.folder.glob("*.tgz")

        for values in sorted(set(CHART.glob("ci/*.yaml")) - {EVERYTHING}):
            self.helm("install", values.stem, chart, "-f", values)
            self.pod(f"{values.stem}-driftless-1", controllers)

        self.helm("install", "all", chart, "-f", EVERYTHING)
        manifests = self.helm("get", "manifest", "all")
        self.assertEqual(set(re.findall(r"# Source: .*/(.*)", manifests)), {f.name for f in CHART.glob("templates/*.yaml")})
        objects = self.get("-f", self.write("manifests.yaml", manifests))["items"]
        self.kubectl("create", "job", "dr-drill", "--from=cronjob/dr-drill").output()
        test = self.start("helm", "test", "all")
        pods = [self.pod(name, controllers, test) for name in ("dr-0", "dr-1", "dr-drill", "dr-test")]
        self.complete(pods[-1])
        test.output()

        for pod in pods:
            self.assert_values_reach(pod)
        self.assert_selectors([pod["metadata"]["name"] for pod in pods])
        self.assert_monitoring()

        self.helm("upgrade", "all", chart, "--reuse-values", "--set=paused=true,config.journal.max_bytes=3GB")
        self.assertIn("> 3 * 1000 ^ 3", self.alerts()["DriftlessGapAhead"]["expr"])

        # The server does refuse a pod that asks for more.
        self.call("helm", "upgrade", "all", chart, "--reuse-values", "--set=securityContext.allowPrivilegeEscalation=true")
        test = self.start("helm", "test", "all")
        self.assertFalse(test.succeeds())
        self.assertIn('violates PodSecurity "restricted', str(test))
        self.helm("uninstall", "all")
        figure(f"chart: kube-apiserver {self.version()} admits {len(objects)} objects and {len(pods)} pods as restricted")

    def assert_values_reach(self, pod):
        metadata, spec, container = pod["metadata"], pod["spec"], pod["spec"]["containers"][0]
        self.assertLessEqual({"team", "tier"}, set(metadata["labels"]))
        self.assertIn("example.com/logs", metadata["annotations"])
        self.assertEqual((spec["serviceAccountName"], spec["priority"]), ("replication", 1000))
        self.assertEqual((spec["securityContext"]["runAsUser"], container["securityContext"]["runAsGroup"]), (1000, 1000))
        self.assertLessEqual({"imagePullSecrets", "initContainers", "nodeSelector", "dnsConfig", "hostAliases"}, set(spec))
        self.assertIn({"name": "tmp", "mountPath": "/tmp"}, container["volumeMounts"])
        self.assertIn("envFrom", container)
        if container["name"] != "drill":
            self.assertIn("@sha256:", container["image"])
            self.assertIn("nodeAffinity", spec["affinity"])

    def assert_selectors(self, pods):
        def selected(kind, selector):
            terms = [f"{key}={value}" for key, value in selector["matchLabels"].items()]
            terms += [f"{term['key']} {term['operator'].lower()} ({','.join(term['values'])})"
                      for term in selector.get("matchExpressions", [])]
            return [item["metadata"]["name"] for item in self.get(kind, "-l", ",".join(terms))["items"]]

        self.assertEqual(selected("pods", self.get("networkpolicy/dr")["spec"]["podSelector"]), pods)
        self.assertEqual(selected("pods", self.get("pdb/dr")["spec"]["selector"]), pods[:2])
        self.assertEqual(selected("pods", {"matchLabels": self.get("service/dr")["spec"]["selector"]}), pods[:2])
        self.assertEqual(selected("services", self.get("servicemonitor/dr")["spec"]["selector"]), ["dr"])

    def alerts(self):
        spec = self.get("prometheusrule/dr")["spec"]
        self.call("promtool", "check", "rules", self.write("rules.json", json.dumps(spec)))
        return {rule["alert"]: rule for group in spec["groups"] for rule in group["rules"]}

    def assert_monitoring(self):
        dashboard = self.get("configmap/dr-dashboard")["data"]["driftless.json"]
        self.assertEqual(json.loads(dashboard), json.loads((ROOT / "monitoring/dashboard.json").read_text()))
        alerts = self.alerts()
        names = re.findall(r"- alert: (\w+)", (ROOT / "monitoring/rules.yaml").read_text())
        self.assertCountEqual([*alerts, "DriftlessSourceKeepsWal"], names)
        self.assertEqual(alerts["DriftlessReplicaBehind"]["labels"], {"severity": "critical"})
        self.assertIn("{{ $labels.pipeline }}", alerts["DriftlessReplicaBehind"]["annotations"]["summary"])
        self.assertIn("> 16384 * 1024 ^ 2", alerts["DriftlessGapAhead"]["expr"])
