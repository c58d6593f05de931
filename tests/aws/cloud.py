"""moto behind an HTTPS proxy that plays AWS' host names. iam-simulate decides each call of a role.

Ours is only what moto lacks: which actions a request needs, the owner of a bucket, the condition of a PUT, the tags of a
replica key, and the portal of IAM Identity Center.
"""

import contextlib
import functools
import json
import re
import ssl
import subprocess
import threading
import traceback
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

import boto3
import werkzeug.test
from moto.core.base_backend import BackendDict
from moto.iam.models import iam_backends
from moto.kms.models import kms_backends
from moto.s3.models import s3_backends
from moto.server import DomainDispatcherApplication, create_backend_app

import actions
from sandbox import fixture

# The access key of an account's administrator is the account's id.
OURS, VAULT, STRANGER = "123456789012", "222222222222", "666666666666"


class Refusal(Exception):
    """Has the HTTP status, the code and the message."""


def label_replica(account, request):
    """moto's ReplicateKey drops the tags and the description."""
    keys = kms_backends[account][request["ReplicaRegion"]]
    keys.tag_resource(request["KeyId"], {tag["TagKey"]: tag["TagValue"] for tag in request["Tags"]})
    keys.update_key_description(request["KeyId"], request["Description"])


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with contextlib.suppress(OSError):
            super().handle()

    def log_message(self, *_):
        pass

    def do_CONNECT(self):
        cloud, host = self.server, self.path.split(":")[0]
        with cloud.lock:
            cloud.hosts.add(host)
            tls = cloud.tls(host)
        if not host.endswith(".amazonaws.com"):
            return self.send_error(403)

        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        self.close_connection = True
        with tls.wrap_socket(self.connection, server_side=True) as inner:
            Handler(inner, self.client_address, cloud)

    def do_GET(self):
        self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
        try:
            with self.server.lock:
                status, headers, body = self.server.answer(self)
        except Refusal as refusal:
            (status, code, message), headers = refusal.args, {}
            as_json = json.dumps({"__type": f"{code}Exception", "message": message})
            as_xml = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
            body = (as_json if "x-amz-target" in self.headers else as_xml).encode()

        self.send_response_only(status)
        for name, value in ({"content-length": len(body)} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET


class Cloud(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, sandbox):
        super().__init__(("127.0.0.1", 0), Handler)
        BackendDict.reset()
        self.sandbox = sandbox
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.lock = threading.Lock()
        self.moto = werkzeug.test.Client(DomainDispatcherApplication(create_backend_app), use_cookies=False)
        self.principals = {account: f"arn:aws:iam::{account}:root" for account in (OURS, VAULT, STRANGER)}
        self.owners = {}
        # How many requests a new bucket answers with NoSuchBucket, and how many of them are left.
        self.bucket_delay, self.unready = 0, {}
        self.hosts, self.allowed, self.denied, self.crashes = set(), [], [], []

        self.judge = sandbox.enterContext(subprocess.Popen(
            ["node", Path(__file__).with_name("judge.js")], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            env=sandbox.environment | {"NODE_PATH": fixture("iam-simulate/node_modules")}))
        threading.Thread(target=self.serve_forever, daemon=True).start()
        sandbox.addCleanup(self.stop)
        sandbox.environment |= {"HTTPS_PROXY": self.url, "AWS_EC2_METADATA_DISABLED": "true"}

    def stop(self):
        self.shutdown()
        self.server_close()
        self.lock.acquire()
        assert not self.crashes, self.crashes[0]

    def handle_error(self, *_):
        self.crashes.append(traceback.format_exc())
        print(self.crashes[-1], flush=True)

    @functools.cache
    def client(self, service, region, account=OURS):
        config = boto3.session.Config(proxies={"https": self.url}, request_checksum_calculation="when_required")
        return boto3.client(service, region, aws_access_key_id=account, aws_secret_access_key="planted-secret",
                            verify=str(self.sandbox.ca), config=config)

    @functools.cache
    def tls(self, host):
        folder = self.sandbox.folder
        subprocess.run(f"""openssl req -x509 -subj /CN=aws -key server.key -out host.crt -CA ca.crt -CAkey ca.key
            -addext subjectAltName=DNS:{host} -addext basicConstraints=CA:false""".split(), cwd=folder, check=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "host.crt", folder / "server.key")
        return context

    @functools.cache
    def decide(self, simulation):
        print(simulation, file=self.judge.stdin, flush=True)
        verdict = self.judge.stdout.readline().strip()
        assert verdict in ("Allowed", "ImplicitlyDenied", "ExplicitlyDenied"), verdict
        return verdict == "Allowed"

    def authorize(self, principal, service, needed, owner, resource_policy=None):
        if principal.endswith(":root"):
            return

        account = principal.split(":")[4]
        policies = iam_backends[account]["aws"].get_role_by_arn(principal).policies
        for action, resource in sorted(needed):
            action = f"{service}:{action}"
            context = {"aws:PrincipalAccount": account, "aws:ResourceAccount": owner, "s3:ResourceAccount": owner}
            simulation = {
                "request": {"principal": principal, "action": action, "contextVariables": context,
                            "resource": {"resource": resource, "accountId": owner}},
                "identityPolicies": [{"name": name, "policy": json.loads(text)} for name, text in policies.items()],
                "serviceControlPolicies": [],
                "resourceControlPolicies": [],
            } | ({"resourcePolicy": json.loads(resource_policy)} if resource_policy else {})
            if not self.decide(json.dumps(simulation)):
                self.denied.append((action, resource))
                raise Refusal(400 if service == "dynamodb" else 403, "AccessDenied",
                              f"User: {principal} is not authorized to perform: {action} on resource: {resource} "
                              f"because no identity-based policy allows the {action} action")
            self.allowed.append((action, resource))

    def admit_to_bucket(self, request, principal, bucket):
        """Returns the account in which moto has the bucket."""
        url, account = urlsplit(request.path), principal.split(":")[4]
        key, query = unquote(url.path[1:]), dict(parse_qsl(url.query, keep_blank_values=True))
        if (request.command, key, query) == ("PUT", "", {}):
            self.authorize(principal, "s3", actions.s3("PUT", bucket, key, query, request.headers), account)
            if self.owners.setdefault(bucket, account) != account:
                raise Refusal(409, "BucketAlreadyExists", "The requested bucket name is not available.")
            self.unready[bucket] = iter(range(1, self.bucket_delay + 1))
            return account

        if bucket not in self.owners or next(self.unready[bucket], None):
            raise Refusal(404, "NoSuchBucket", "The specified bucket does not exist")
        owner = self.owners[bucket]
        if request.headers.get("x-amz-expected-bucket-owner", owner) != owner:
            raise Refusal(403, "AccessDenied", "Access Denied")

        stored = s3_backends[owner]["aws"].get_bucket(bucket)
        if not principal.endswith(":root"):
            self.authorize(principal, "s3", actions.s3(request.command, bucket, key, query, request.headers), owner, stored.policy)
        if request.command == "PUT" and "if-match" in request.headers and key not in stored.keys:
            raise Refusal(404, "NoSuchKey", "The specified key does not exist.")
        return owner

    def answer(self, request):
        host = request.headers["host"].replace("-fips", "")
        if host.startswith("portal.sso.") and request.headers["x-amz-sso_bearer_token"] == "planted-token":
            keys = {"accessKeyId": OURS, "secretAccessKey": "planted-secret", "sessionToken": "t", "expiration": 4 * 10**12}
            return 200, {}, json.dumps({"roleCredentials": keys}).encode()

        form = dict(parse_qsl(request.body.decode())) if host.startswith("sts.") else {}
        # Only AssumeRoleWithWebIdentity is not signed.
        signed = re.search(r"Credential=(.*?)/\d+/(.*?)/(.*?)/", request.headers.get("authorization", ""))
        key, region, service = (OURS, None, "sts") if "WebIdentityToken" in form else signed.groups()
        if not (principal := self.principals.get(key)):
            raise Refusal(403, "InvalidAccessKeyId" if service == "s3" else "UnrecognizedClient", "The key is invalid.")

        account = principal.split(":")[4]
        if service == "dynamodb" and not principal.endswith(":root"):
            operation = request.headers["x-amz-target"].split(".")[1]
            self.authorize(principal, service, actions.dynamodb(operation, json.loads(request.body), region, account), account)
        elif ".s3." in host:
            account = self.admit_to_bucket(request, principal, host.split(".s3.")[0])
        elif form.get("Action") == "AssumeRole":
            owner = form["RoleArn"].split(":")[4]
            trust = iam_backends[owner]["aws"].get_role_by_arn(form["RoleArn"]).assume_role_policy_document
            self.authorize(principal, service, {("AssumeRole", form["RoleArn"])}, owner, trust)
        else:
            assert service == "sts" or principal.endswith(":root"), f"nobody has judged a call to {host}"

        headers = {name.lower(): value for name, value in request.headers.items()} | {"host": host, "x-moto-account-id": account}
        # moto wants it at a locked bucket. S3 is content with the checksum itself.
        if "x-amz-checksum-sha256" in headers:
            headers.setdefault("x-amz-sdk-checksum-algorithm", "SHA256")
        answer = self.moto.open(request.path, f"https://{host}", method=request.command, headers=headers, data=request.body)
        if headers.get("x-amz-target") == "TrentService.ReplicateKey":
            label_replica(account, json.loads(request.body))
        if "RoleArn" in form:
            self.principals[re.search("<AccessKeyId>(.*?)<", answer.text)[1]] = form["RoleArn"]
        return answer.status_code, {name.lower(): value for name, value in answer.headers}, answer.data
