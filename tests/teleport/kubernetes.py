"""A real control plane of Kubernetes, without nodes."""

import json

from sandbox import Sandbox, given, until


class Kubernetes(Sandbox):
    def kubectl(self, *words):
        return self.start("kubectl", *words)

    def get(self, *words):
        return json.loads(self.kubectl("get", "-o=json", *words).output())

    def version(self):
        return json.loads(self.kubectl("get", "--raw=/version").output())["gitVersion"]

    def start_kubernetes(self):
        """Both contexts lead to the same server, each to a namespace of its own."""
        cluster = {"server": "https://localhost:6443", "certificate-authority": str(self.ca)}
        self.environment["KUBECONFIG"] = self.write("kubeconfig", json.dumps({
            "clusters": [{"name": "local", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": "planted-token"}}],
            "contexts": [{"name": name, "context": {"cluster": "local", "user": "admin", "namespace": namespace}}
                         for name, namespace in [("first", "default"), ("standby", "teleport")]],
            "current-context": "standby"}))
        self.serve(2379, "etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        tokens = self.write("tokens.csv", "planted-token,admin,1,system:masters\n")
        server = self.serve(
            6443, "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--token-auth-file={tokens}",
            f"--tls-cert-file={self.certificate}", f"--tls-private-key-file={self.key}",
            f"--service-account-key-file={self.certificate}", f"--service-account-signing-key-file={self.key}",
            "--service-account-issuer=https://localhost", "--advertise-address=192.0.2.1",
            "--service-cluster-ip-range=10.0.0.0/24")
        until("kube-apiserver is ready", lambda: self.kubectl("get", "--raw=/readyz").succeeds(), server)
        self.kubectl("create", "namespace", "teleport").output()

    def start_controllers(self):
        """They create the pods of StatefulSets and Jobs."""
        return self.start("kube-controller-manager", f"--kubeconfig={self.environment['KUBECONFIG']}",
                          "--controllers=statefulset,job", "--leader-elect=false", "--secure-port=0")

    def define_monitoring(self):
        for kind in ("servicemonitors", "prometheusrules"):
            self.kubectl("create", "-f", given("PROMETHEUS_CRDS") / f"monitoring.coreos.com_{kind}.yaml").output()
            until(f"the server knows {kind}", lambda: self.kubectl("get", kind).succeeds())

    def pod(self, prefix, *needed):
        def find():
            return [pod for pod in self.get("pods")["items"] if pod["metadata"]["name"].startswith(prefix)]

        return until(f"the pod {prefix} exists", find, *needed)[0]

    def complete(self, pod):
        """Reports, as a kubelet would, that the pod has succeeded."""
        self.kubectl("patch", "pod", pod["metadata"]["name"], "--subresource=status",
                     "--patch", json.dumps({"status": {"phase": "Succeeded"}})).output()
