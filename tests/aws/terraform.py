"""packaging/terraform, applied to moto by the commands of docs/how-to/eks.md."""

import json
import re

import yaml

from aws import MODULE_OUTPUTS
from cloud import OURS, VAULT
from installation import BACKUP, FIRST, STANDBY
from life_cycle import Standby
from sandbox import CLUSTER, ROOT, driftless, figure, fixture

MODULE = ROOT / "packaging/terraform"


class Terraform(Standby):
    def install_tofu(self):
        """Lets `tofu init` find the provider without a network."""
        prefix = fixture("tofu")
        self.environment |= {"PATH": f"{prefix}/bin:{self.environment['PATH']}", "TF_CLI_ARGS": "-no-color",
                             "TF_CLI_ARGS_init": "-plugin-dir=plugins", "TF_CLI_ARGS_apply": "-auto-approve"}
        wanted = self.folder / "plugins" / re.search(r"provider\[(.*?)]", self.call("tofu", f"-chdir={MODULE}", "providers"))[1]
        [versions] = prefix.glob("plugins/*/hashicorp/aws")
        for platform in versions.glob("*/*"):
            folder = wanted / platform.relative_to(versions)
            folder.mkdir(parents=True)
            for program in platform.iterdir():
                (folder / program.name).symlink_to(program)

    def create_surroundings(self):
        """Creates what the module takes for granted, and returns the variables that name it."""
        (self.folder / ".aws").mkdir()
        self.write(".aws/credentials", "".join(f"[{name}]\naws_access_key_id = {key}\naws_secret_access_key = planted\n"
                                               for name, key in [("default", OURS), ("backup", VAULT)]))
        self.client("eks", STANDBY).create_cluster(name="standby", roleArn=f"arn:aws:iam::{OURS}:role/eks", resourcesVpcConfig={})
        key = self.client("kms", FIRST).create_key(MultiRegion=True, KeySpec="ECC_NIST_P256", KeyUsage="SIGN_VERIFY")
        zone = self.client("route53", "us-east-1").create_hosted_zone(Name="example.com", CallerReference="test")
        balancers = {side: {"dns_name": f"{side}.elb.example.net", "zone_id": "Z1"} for side in ("primary", "standby")}
        return {"backup_profile": "backup", "kms_keys": [key["KeyMetadata"]["Arn"]],
                "dns": {"zone_id": zone["HostedZone"]["Id"].split("/")[-1], **balancers}}

    def test_driftless_runs_on_what_the_module_makes(self):
        self.install_tofu()
        variables = self.create_surroundings()
        self.write("more.auto.tfvars.json", json.dumps(variables))
        self.init(BACKUP)

        [block] = re.findall(r"```console\n([^`]*tofu apply[^`]*)```", (ROOT / "docs/how-to/eks.md").read_text())
        self.start("bash", "-euc", block, CHECKOUT=ROOT).output()
        self.call("tofu", "fmt", "-check", "-diff", MODULE)
        self.call("tofu", "validate")
        self.assertIn("aws_eks_pod_identity_association.pod", self.call("tofu", "plan", "-var", "identity=pod_identity"))

        for name, values in MODULE_OUTPUTS.items():
            self.assertEqual(yaml.safe_load((self.folder / f"{name}-aws.yaml").read_text()), values)
            role = self.client("iam", "us-east-1").get_role(RoleName=f"standby-{name}")["Role"]
            self.assertIn(f'"system:serviceaccount:teleport:{name}"', json.dumps(role["AssumeRolePolicyDocument"]))

        lock = self.client("s3", STANDBY, VAULT).get_object_lock_configuration(Bucket="acme-backups")
        retention = lock["ObjectLockConfiguration"]["Rule"]["DefaultRetention"]
        self.assertEqual((retention["Mode"], retention["Days"]), ("COMPLIANCE", 30))
        self.assertEqual(self.cloud.owners["acme-backups"], VAULT)
        self.client("kms", STANDBY).describe_key(KeyId=variables["kms_keys"][0].split("/")[1])
        records = self.client("route53", "us-east-1").list_resource_record_sets(HostedZoneId=variables["dns"]["zone_id"])
        sides = [(one["Failover"], "HealthCheckId" in one) for one in records["ResourceRecordSets"] if CLUSTER in one["Name"]]
        self.assertCountEqual(sides, [("PRIMARY", True), ("SECONDARY", False)] * 2)

        # A pod has no administrator's keys, and they would come before its role.
        self.environment["AWS_SHARED_CREDENTIALS_FILE"] = "/dev/null"
        self.live_through()
        del self.environment["AWS_SHARED_CREDENTIALS_FILE"]

        # Neither what driftless has done nor the policies of `--print-iam` are a change.
        [block] = re.findall(r"```console\n([^`]*)tofu apply\n```", (MODULE / "README.md").read_text())
        self.start("bash", "-euc", f'driftless() {{ "$DRIFTLESS" "$@"; }}; {block}', DRIFTLESS=driftless()).output()
        self.call("tofu", "plan", "-detailed-exitcode")
        figure("terraform: the module validates and applies to moto, and its second plan is empty")
