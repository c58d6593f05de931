"""Stands in for the XML API of GCS, which no emulator at hand has. That API works like S3, so this proxy signs each
request for an S3 server, and translates metadata and the one condition that driftless uses.

Arguments: the proxy's port, the S3 server's port, and the server's secret key.
"""
import http.client
import http.server
import sys
from urllib.parse import quote, unquote

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

port, target, secret = sys.argv[1:]


class Proxy(http.server.BaseHTTPRequestHandler):
    def forward(self):
        path, mark, query = self.path.partition("?")
        path = quote(unquote(path)) + mark + query
        headers = {name.replace("x-goog-", "x-amz-"): value for name, value in self.headers.items()
                   if name.startswith(("range", "if-match", "content-", "cache-control", "x-goog-meta-"))}
        if self.headers["x-goog-if-generation-match"] == "0":
            headers["if-none-match"] = "*"
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        request = AWSRequest(self.command, f"http://127.0.0.1:{target}{path}", headers, body)
        S3SigV4Auth(Credentials("test", secret), "s3", "us-east-1").add_auth(request)
        server = http.client.HTTPConnection("127.0.0.1", int(target))
        server.request(self.command, path, body, dict(request.headers))
        answer = server.getresponse()
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            self.send_header(name.lower().replace("x-amz-meta-", "x-goog-meta-"), value)
        self.end_headers()
        self.wfile.write(answer.read())

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = forward


http.server.ThreadingHTTPServer.request_queue_size = 256
http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), Proxy).serve_forever()
