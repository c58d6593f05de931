"""A bucket with what a server on a file system cannot have: odd keys, archives, and no conditional PUT. It lists like
S3 and like GCS.

Arguments: the port, and JSON with a list of [key, storage class, the status of its GET]. An object holds its own key.
"""
import http.server
import json
import sys
from urllib.parse import parse_qs, unquote
from xml.sax.saxutils import escape

OBJECTS = {key: rest for key, *rest in sorted(json.loads(sys.argv[2]))}


class Bucket(http.server.BaseHTTPRequestHandler):
    def answer(self, status, text):
        self.send_response_only(status)
        self.send_header("Content-Length", len(text.encode()))
        self.send_header("Content-Range", f"bytes 0-{len(text) - 1}/{len(text)}")
        self.end_headers()
        self.wfile.write(text.encode())

    def do_PUT(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.answer(501, "<Error><Code>NotImplemented</Code></Error>")

    def do_GET(self):
        path, _, query = self.path.partition("?")
        if key := unquote(path[1:]).partition("/")[2]:
            storage, status = OBJECTS[key]
            if status == 200:
                return self.answer(206, key[:int(self.headers["range"].split("-")[1]) + 1])
            return self.answer(status, f"<Code>{'InvalidObjectState' if storage == 'GLACIER' else 'Refused'}</Code>")
        entry, prefix = "Version" if "versions" in query else "Contents", parse_qs(query).get("prefix", [""])[0]
        entries = "".join(
            f"<{entry}><Key>{escape(key)}</Key><Size>{len(key)}</Size><StorageClass>{storage}</StorageClass>"
            f"<LastModified>2026-01-01T00:00:00.000Z</LastModified></{entry}>"
            for key, (storage, _) in OBJECTS.items() if key.startswith(prefix))
        self.answer(200, f"<Result><IsTruncated>false</IsTruncated>{entries}</Result>")


http.server.ThreadingHTTPServer.request_queue_size = 256
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Bucket).serve_forever()
