"""The stand-in for Application Auto Scaling refuses the tables that AWS refuses. It needs no Teleport."""

import aws
import boto3
from botocore.exceptions import ClientError
from sandbox import Sandbox


class AutoScaling(Sandbox):
    def test_only_a_provisioned_table_is_scaled(self):
        region, _ = aws.start(self)
        key = {"AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
               "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}]}
        tables = region.client("dynamodb")
        tables.create_table(TableName="on-demand", BillingMode="PAY_PER_REQUEST", **key)
        tables.create_table(TableName="provisioned", ProvisionedThroughput={"ReadCapacityUnits": 5, "WriteCapacityUnits": 5}, **key)
        scaling = boto3.client("application-autoscaling", region.name, verify=str(self.ca),
                               aws_access_key_id=aws.ACCESS_KEY, aws_secret_access_key=aws.SECRET,
                               config=boto3.session.Config(proxies={"https": self.environment["HTTPS_PROXY"]}))

        def register(resource):
            scaling.register_scalable_target(ServiceNamespace="dynamodb", ResourceId=resource, MinCapacity=5, MaxCapacity=50,
                                             ScalableDimension="dynamodb:table:ReadCapacityUnits")

        register("table/provisioned")
        for resource, reason in [("table/on-demand", "PAY_PER_REQUEST"), ("table/on-demand/index/time", "PAY_PER_REQUEST"),
                                 ("table/missing", "does not exist")]:
            with self.assertRaisesRegex(ClientError, f"ValidationException.*{reason}"):
                register(resource)
        self.assertEqual([call["ResourceId"] for call in region.scaling], ["table/provisioned"])
