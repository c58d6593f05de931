#!/usr/bin/env python3
"""Stands in for the program `teleport` in tests of `drill`. Does what a real auth server does with its backend: makes the
authorities and the cluster's name if they are missing, refuses an authority without keys, and writes heartbeats."""

import base64
import datetime
import json
import re
import sqlite3
import subprocess
import sys
import time

SCHEMA = """
create table if not exists kv (key TEXT NOT NULL PRIMARY KEY, modified INTEGER NOT NULL, expires DATETIME, value BLOB,
  revision TEXT NOT NULL DEFAULT "");
create table if not exists events (id INTEGER PRIMARY KEY, type TEXT NOT NULL, created INTEGER NOT NULL,
  kv_key TEXT NOT NULL, kv_modified INTEGER NOT NULL, kv_expires DATETIME, kv_value BLOB,
  kv_revision TEXT NOT NULL DEFAULT "");
"""

if sys.argv[1] == "version":
    sys.exit(print("Teleport (stand-in)"))
text = open(sys.argv[3]).read()
folder, cluster = (json.loads(re.search(rf'{key}: ("[^"]*")', text)[1]) for key in ("path", "cluster_name"))
subprocess.run(["mkdir", "-p", folder], check=True)
db = sqlite3.connect(f"{folder}/sqlite.db", timeout=60)
db.executescript(SCHEMA)


def put(key, value, expires=None):
    row = (key, time.time_ns(), expires, json.dumps(value).encode(), str(time.time_ns()))
    db.execute("insert or replace into kv (key, modified, expires, value, revision) values (?, ?, ?, ?, ?)", row)
    db.commit()


def pair():
    made = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=drill -keyout - -days 9"
    pem = subprocess.run(["openssl", *made.split()], check=True, capture_output=True, text=True).stdout
    key, cert = pem.split("-----BEGIN CERTIFICATE", 1)
    return {"cert": base64.b64encode(f"-----BEGIN CERTIFICATE{cert}".encode()).decode(), "key": base64.b64encode(key.encode()).decode()}


if not db.execute("select 1 from kv where key = '/cluster_configuration/name'").fetchone():
    put("/cluster_configuration/name", {"kind": "cluster_name", "spec": {"cluster_name": cluster}})
for kind in ("host", "user", "openssh"):
    key = f"/authorities/{kind}/{cluster}"
    known = db.execute("select value from kv where key = ?", (key,)).fetchone()
    if not known:
        put(key, {"kind": "cert_authority", "spec": {"type": kind, "cluster_name": cluster, "active_keys": {"tls": [pair()]}}})
    elif not json.loads(known[0])["spec"]["active_keys"]["tls"][0].get("key"):
        sys.exit(f"ERROR: the {kind} authority has no keys")
while True:
    until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(minutes=10)
    beat = {"kind": "auth_server", "metadata": {"name": "drill", "expires": until.isoformat().replace("+00:00", "Z")}}
    put("/authservers/drill", {**beat, "spec": {"hostname": "drill"}}, until.isoformat(" "))
    time.sleep(0.2)
