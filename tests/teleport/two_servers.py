"""Two auth servers and driftless on one DynamoDB stream, started and restarted in any order."""

import json
import os
import signal
import time
import urllib.request

import aws
from sandbox import CLUSTER, Sandbox, driftless, figure, given, listens, until

# Teleport logs this for each refused GetRecords, and then retries.
REFUSED = "Poll streams returned with error"
# `d` is driftless. A letter starts or restarts, a capital kills.
ORDERS = ["adb", "ab", "Bdb", "ABdba", "d"]


class TwoServers(Sandbox):
    """The simulator's own limits: two readers for a shard."""

    limits = {}
    way = "compare"

    def start_server(self, name):
        port, off = 3025 + ord(name), {"enabled": False}
        storage = {"type": "dynamodb", "region": self.region.name, "table_name": "teleport"}
        config = {"version": "v3", "proxy_service": off, "ssh_service": off,
                  "teleport": {"nodename": name, "data_dir": str(self.folder / name), "storage": storage},
                  "auth_service": {"cluster_name": CLUSTER, "listen_addr": f"127.0.0.1:{port}"}}
        before = self.heartbeats()
        process = self.start(given("TELEPORT"), "start", "-c", self.write(f"{name}.yaml", json.dumps(config)), name=name)
        until(f"{name} runs", lambda: listens(port) and self.heartbeats() != before, process)
        self.servers.append(process)
        return process

    def heartbeats(self):
        values = {":h": {"S": "teleport"}, ":p": {"S": "teleport/authservers/"}}
        return self.table.query(TableName="teleport", ExpressionAttributeValues=values,
                                KeyConditionExpression="HashKey = :h AND begins_with(FullPath, :p)")["Items"]

    def status(self):
        process = self.start(driftless(), "status", "-c", "driftless.yaml", "--json")
        process.succeeds()
        return json.loads(process.out.read_text())["pipelines"][0]

    def follows(self, *ways):
        status = self.status()
        return status["state"] == "following" and status["consistent"] and status.get("feed", {}).get("way") in ways

    def put(self, key, value):
        item = {"HashKey": {"S": "teleport"}, "FullPath": {"S": f"teleport{key}"}, "Value": {"B": value}}
        self.table.put_item(TableName="teleport", Item=item)

    def delay(self):
        key, begun = f"/probe/{time.time_ns()}", time.monotonic()
        self.put(key, b"1")
        read = ["sqlite3", "-cmd", ".timeout 10000", "replica/sqlite.db", f"select 1 from kv where key = '{key}'"]
        until("the change arrives", lambda: self.call(*read))
        return time.monotonic() - begun

    def build(self):
        self.region, _ = aws.start(self)
        address = f"http://127.0.0.1:{self.region.ports['dynamodb']}/_simulator/options"
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(address, json.dumps(self.limits).encode()).close()
        self.table, keys = self.region.client("dynamodb"), {"HashKey": "HASH", "FullPath": "RANGE"}
        self.table.create_table(TableName="teleport", BillingMode="PAY_PER_REQUEST",
                                KeySchema=[{"AttributeName": name, "KeyType": kind} for name, kind in keys.items()],
                                AttributeDefinitions=[{"AttributeName": name, "AttributeType": "S"} for name in keys])
        for number in range(1000):
            self.put(f"/ballast/{number}", os.urandom(5000))
        src = {"type": "dynamodb", "region": self.region.name, "table_name": "teleport"}
        dst = {"type": "sqlite", "path": str(self.folder / "replica")}
        self.write("driftless.yaml", json.dumps({"state_dir": "state", "src": src, "dst": dst}))

    def test_the_cluster_is_never_the_loser(self):
        self.build()
        self.servers, running, delays = [], {}, []
        for order in ORDERS:
            for step in order:
                if old := running.pop(step.lower(), None):
                    old.end(signal.SIGKILL if step.isupper() else signal.SIGTERM)
                if step == "d":
                    running[step] = self.start(driftless(), "run", "-c", "driftless.yaml", name="run")
                    until("driftless follows", lambda: self.follows("stream", "compare"), running[step])
                elif step.islower():
                    running[step] = self.start_server(step)
            # The first change may wait for a pause, or for a change of the way.
            self.delay()
            until(f"driftless has settled on {self.way}", lambda: self.follows(self.way), *running.values())
            delays += [self.delay(), self.delay()]
            self.assertTrue(self.way == "compare" or self.status()["gaps"] == 0)
        refusals = [server.err.read_text().count(REFUSED) for server in self.servers]
        figure(f"two auth servers, {self.way}: refusals of each start of a server {refusals}, at most {max(delays):.1f} s behind")
        self.assertLessEqual(max(refusals), 1)
        self.assertLessEqual(max(delays), 15)


class ThreeReaders(TwoServers):
    """Only five calls a second."""

    limits = {"readers_per_shard": 0}
    way = "stream"
