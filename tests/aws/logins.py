"""The ways in which companies log in at a cloud."""

import datetime
import hashlib
import json
import socket
import ssl
import struct
import time
from unittest import mock
from urllib.parse import parse_qs

from cloud import OURS
from installation import FIRST, STANDBY, printed
from life_cycle import Standby
from sandbox import PATIENCE, until


class Logins(Standby):
    def setUp(self):
        super().setUp()
        self.init()
        (self.folder / ".aws/sso/cache").mkdir(parents=True)

    def test_a_ca_bundle_is_trusted(self):
        self.login = self.pod("driftless") | {"AWS_CA_BUNDLE": self.environment.pop("SSL_CERT_FILE")}
        self.grant("driftless", self.policies("check")["driftless"])
        self.command("clone").output()

    def test_fips_applies_to_every_service(self):
        self.grant("driftless", self.policies("check")["driftless"])
        self.login = self.pod("driftless") | {"AWS_USE_FIPS_ENDPOINT": "true"}
        self.cloud.hosts.clear()
        self.command("clone").output()
        self.assertIn(f"sts-fips.{STANDBY}.amazonaws.com", self.cloud.hosts)
        self.assertEqual([host for host in self.cloud.hosts if "-fips." not in host], [])

    def test_a_profile_of_identity_center_works(self):
        self.write(".aws/config", f"""\
[profile oncall]
sso_session = acme
sso_account_id = {OURS}
sso_role_name = Administrator
[sso-session acme]
sso_region = {FIRST}
sso_start_url = https://acme.example.com/start
""")
        self.login = {"AWS_PROFILE": "oncall"}
        self.assertIn("aws sso login", printed(self.command("check")))

        token = {"accessToken": "planted-token", "expiresAt": "2099-01-01T00:00:00Z"}
        self.write(f".aws/sso/cache/{hashlib.sha1(b'acme').hexdigest()}.json", json.dumps(token))
        self.command("clone").output()

    def test_a_refused_key_is_read_again(self):
        def issue(key):
            self.cloud.principals[key] = self.cloud.principals[OURS]
            self.write(".aws/credentials", f"[default]\naws_access_key_id = {key}\naws_secret_access_key = planted\n")

        self.login = {}
        issue("OLD")
        run = self.follow()

        issue("NEW")
        del self.cloud.principals["OLD"]
        begun = time.monotonic()
        self.work(run, FIRST)
        self.assertLess(time.monotonic() - begun, 60)

    def connect(self, mode, **variables):
        """Starts `check` on a PostgreSQL that gets as far as TLS. Returns that connection."""
        server = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        server.settimeout(PATIENCE)
        address = f"postgresql://dr%40acme@localhost:{server.getsockname()[1]}/teleport?sslmode=verify-full&sslrootcert={self.ca}"
        self.write("clone.yaml", json.dumps({"src": {"type": "postgresql", "conn_string": address, "auth_mode": mode},
                                             "dst": {"type": "sqlite", "path": "replica"}}))
        self.command("check", **variables)

        plain = self.enterContext(server.accept()[0])
        plain.recv(8)
        plain.sendall(b"S")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.certificate, self.key)
        return self.enterContext(tls.wrap_socket(plain, server_side=True))

    def test_the_token_for_rds_is_that_of_botocore(self):
        session = self.connect("aws-rds", AWS_REGION=FIRST)
        session.recv(4096)
        # AuthenticationCleartextPassword
        session.sendall(struct.pack("!cII", b"R", 8, 3))
        address, query = session.recv(4096)[5:-1].decode().split("?")

        signed = datetime.datetime.strptime(parse_qs(query)["X-Amz-Date"][0], "%Y%m%dT%H%M%SZ")
        with mock.patch("botocore.auth.get_current_datetime", return_value=signed):
            theirs = self.client("rds", FIRST).generate_db_auth_token("localhost", session.getsockname()[1], "dr@acme").split("?")
        self.assertEqual((address, parse_qs(query)), (theirs[0], parse_qs(theirs[1])))

    def test_azure_is_asked_through_the_proxy(self):
        self.connect("azure", AZURE_TENANT_ID="tenant", AZURE_CLIENT_ID="client",
                     AZURE_FEDERATED_TOKEN_FILE=self.token)
        until("the proxy is asked", lambda: "login.microsoftonline.com" in self.cloud.hosts)
