"""Two regions of AWS behind an HTTPS proxy, because Teleport's DynamoDB backend cannot be given an endpoint."""

import asyncio
import contextlib
import json
import re
import ssl
import threading

import boto3

from sandbox import REGIONS, TARGET, fixture, free_port, given

ACCESS_KEY, SECRET = "test", "planted-aws-secret"
# For the S3 server, the owner of a bucket is an access key.
CALLER = (f"<GetCallerIdentityResponse><GetCallerIdentityResult><Account>{ACCESS_KEY}</Account>"
          "</GetCallerIdentityResult></GetCallerIdentityResponse>")


def irsa(name):
    return {"eks.amazonaws.com/role-arn": f"arn:aws:iam::123456789012:role/standby-{name}"}


# The values that packaging/terraform gives to the two charts. tests/aws/terraform.py proves that.
MODULE_OUTPUTS = {
    "driftless": {"serviceAccount": {"name": "driftless", "annotations": irsa("driftless")}},
    "teleport": {"serviceAccount": {"name": "teleport"}, "auth": {"annotations": {"serviceAccount": irsa("teleport")}}},
}


class Region:
    """The DynamoDB simulator, an S3 server, and a record of the accepted calls to Application Auto Scaling."""

    def __init__(self, sandbox, name):
        self.name = name
        self.lost = False
        self.scaling = []
        self.ports = {}
        port = self.ports["dynamodb"] = free_port()
        simulator = given("DYNAMODB_SIMULATOR", TARGET / "release/dynamodb-simulator")
        sandbox.serve(port, simulator, "--listen", f"127.0.0.1:{port}", "--options", json.dumps({"region": name}))
        port = self.ports["s3"] = free_port()
        folders = [sandbox.folder / name / part for part in ("versions", "buckets")]
        for folder in folders:
            folder.mkdir(parents=True)
        sandbox.serve(port, fixture("s3-*"), "--quiet", "--region", name, "--port", f"127.0.0.1:{port}",
                      "--virtual-domain", f"s3.{name}.amazonaws.com", "posix", "--versioning-dir", *folders,
                      ROOT_ACCESS_KEY=ACCESS_KEY, ROOT_SECRET_KEY=SECRET)

    def client(self, service):
        return boto3.client(service, self.name, endpoint_url=f"http://127.0.0.1:{self.ports[service]}",
                            aws_access_key_id=ACCESS_KEY, aws_secret_access_key=SECRET,
                            config=boto3.session.Config(proxies={}))

    def create_bucket(self, name):
        s3 = self.client("s3")
        s3.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": self.name})
        s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})

    async def swallow_if_lost(self, reader):
        """A lost region neither answers nor refuses. When it is back, it resets the connections from before."""
        if self.lost:
            while self.lost and not reader.at_eof():
                await asyncio.sleep(0.2)
            raise ConnectionResetError

    async def relay(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                await self.swallow_if_lost(reader)
                writer.write(data)
                await writer.drain()

    def scale(self, call):
        """Returns the status and the body of the answer to a call of Application Auto Scaling. Records it unless it is refused."""
        def refusal(message):
            return "400 Bad Request", json.dumps({"__type": "ValidationException", "Message": message})

        dynamodb = self.client("dynamodb")
        try:
            table = dynamodb.describe_table(TableName=call["ResourceId"].split("/")[1])["Table"]
        except dynamodb.exceptions.ResourceNotFoundException:
            return refusal(f"DynamoDB table does not exist: {call['ResourceId']}")
        if table.get("BillingModeSummary", {}).get("BillingMode") == "PAY_PER_REQUEST":
            return refusal("Validation failed for scalable target. Reason: PAY_PER_REQUEST table mode is not scalable.")
        self.scaling.append(call)
        return "200 OK", "{}"

    async def answer(self, service, reader, writer):
        if service in ("sts", "application-autoscaling"):
            length = re.search(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))[1]
            request = await reader.readexactly(int(length))
            status, body = ("200 OK", CALLER) if service == "sts" else await asyncio.to_thread(self.scale, json.loads(request))
            writer.write(f"HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        else:
            answers, requests = await asyncio.open_connection("127.0.0.1", self.ports[service])
            await asyncio.gather(self.relay(reader, requests), self.relay(answers, writer))


def start(sandbox):
    """Starts the regions and returns them. Every process that the sandbox starts later takes them for AWS."""
    regions = {name: Region(sandbox, name) for name in REGIONS}
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(sandbox.certificate, sandbox.key)
    known = rf"(dynamodb|s3|sts|application-autoscaling)\.({'|'.join(REGIONS)})\.amazonaws\.com:443"

    async def connect(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            if host := re.search(known, (await reader.readuntil(b"\r\n\r\n")).decode()):
                region = regions[host[2]]
                await region.swallow_if_lost(reader)
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
                await writer.start_tls(tls)
                await region.answer(host[1], reader, writer)

    loop, port = asyncio.new_event_loop(), free_port()
    loop.run_until_complete(asyncio.start_server(connect, "127.0.0.1", port))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    sandbox.environment |= {
        "HTTPS_PROXY": f"http://127.0.0.1:{port}",
        "NO_PROXY": "localhost,127.0.0.1,0.0.0.0,.example.com,.cluster.local",
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
    }
    return regions.values()
