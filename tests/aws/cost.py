"""Capacity and cost. moto neither throttles nor counts units, so these run on the simulator."""

import functools
import json
import re
import time
import urllib.request

import aws
from installation import FIRST, STANDBY, Installation, item, printed, resource
from sandbox import figure, until

# Dollars for one a second during 30 days, on demand in us-east-1.
WRITE_UNIT, READ_UNIT, GET_RECORDS = (price * 30 * 86400 / 1e6 for price in (0.625, 0.125, 0.2))
# Seconds between two heartbeats of a node.
PERIOD = 84


class OnSimulator(Installation):
    def setUp(self):
        super().setUp()
        self.regions = {region.name: region for region in aws.start(self)}
        self.client = functools.cache(lambda service, region: self.regions[region].client(service))
        self.create_cluster()

    def simulate(self, region, call, **body):
        url = f"http://127.0.0.1:{self.regions[region].ports['dynamodb']}/_simulator/{call}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, json.dumps(body).encode()) as answer:
            return json.load(answer)

    def init(self, **more):
        storage = {"type": "dynamodb", "region": FIRST, "table_name": "teleport", **more}
        self.write("teleport.yaml", json.dumps({"teleport": {"storage": storage}}))
        self.command(f"init --teleport-config teleport.yaml --standby {STANDBY} -o clone.yaml").output()

    def drop_presence(self):
        config = self.folder / "clone.yaml"
        config.write_text(config.read_text().replace("# drop: [presence]", "drop: [presence]"))

    def announce(self, beats):
        """Writes a heartbeat for each pair of a node's number and a time."""
        puts = [{"PutRequest": {"Item": item(f"/nodes/default/node-{node}", resource("node", f"node-{node}", hostname="h" * 500))
                                | {"Expires": {"N": str(int(at) + 900)}}}} for node, at in beats]
        for start in range(0, len(puts), 25):
            self.client("dynamodb", FIRST).batch_write_item(RequestItems={"teleport": puts[start:start + 25]})

    def arrives(self, run):
        key = f"/locks/{time.monotonic_ns()}"
        self.put(key, resource("lock", "lock", target={"user": "mallory"}))
        until("the lock arrives", lambda: self.has(STANDBY, key), run)


class Capacity(OnSimulator):
    def test_the_first_run_waits_for_the_control_plane(self):
        self.simulate(STANDBY, "options", table_delay_milliseconds=3000)
        self.init(continuous_backups=True)
        self.follow()
        backups = self.client("dynamodb", STANDBY).describe_continuous_backups(TableName="teleport")
        self.assertIn("'PointInTimeRecoveryStatus': 'ENABLED'", str(backups))

    def test_a_replica_does_not_start_at_the_minimum_of_auto_scaling(self):
        limits = {f"{kind}_{name}": value for kind in ("read", "write")
                  for name, value in [("min_capacity", 5), ("max_capacity", 100), ("target_value", 50.0)]}
        self.init(billing_mode="provisioned", auto_scaling=True, **limits)
        self.follow()
        table = self.client("dynamodb", STANDBY).describe_table(TableName="teleport")["Table"]
        self.assertEqual(table.get("BillingModeSummary", {}).get("BillingMode"), "PAY_PER_REQUEST")

    def test_throttling_is_named(self):
        self.init()
        run = self.follow()
        self.simulate(STANDBY, "options", write_units_per_second=5)
        self.announce((node, time.time()) for node in range(1000))
        until("status names it", lambda: "DynamoDB throttles table" in printed(self.command("status")), run)
        self.assertNotIn("RPO about", printed(self.command("status")))

        self.simulate(STANDBY, "options", write_units_per_second=0)
        self.arrives(run)
        until("status forgets it", lambda: "throttles" not in printed(self.command("status")), run)

    def test_dropped_heartbeats_are_not_written(self):
        self.init()
        self.drop_presence()
        # A server that was registered by hand is kept, until a heartbeat replaces it.
        by_hand = ["/nodes/default/node-0", "/nodes/default/node-1"]
        self.put(by_hand[0], resource("node", "node-0"))
        self.stop(self.follow())
        run = self.follow()
        self.put(by_hand[1], resource("node", "node-1"))
        until("both are there", lambda: all(self.has(STANDBY, key) for key in by_hand), run)

        before = self.simulate(STANDBY, "world")["write_units"]
        self.announce((node, time.time()) for node in range(2000))
        self.arrives(run)
        self.assertLess(self.simulate(STANDBY, "world")["write_units"] - before, 100)
        self.assertFalse(any(self.has(STANDBY, key) for key in by_hand))


class Cost(OnSimulator):
    WARM_UP, METERED = 10, 60

    def spent(self):
        """Returns what driftless has cost so far, and what a Global Table's replicated writes would have."""
        source, replica = (self.simulate(region, "world") for region in (FIRST, STANDBY))
        ours = (replica["write_units"] * WRITE_UNIT + (source["read_units"] + replica["read_units"]) * READ_UNIT
                + source["calls"]["GetRecords"]["all"] * GET_RECORDS)
        return ours, source["write_units"] * WRITE_UNIT

    def beat(self, nodes, seconds):
        begun, done = time.monotonic(), 0
        while (elapsed := time.monotonic() - begun) < seconds:
            due = int(elapsed * nodes / PERIOD)
            self.announce((node, time.time()) for node in range(done, due))
            done = due
            time.sleep(0.05)

    def meter(self, nodes, has_heartbeats):
        self.init()
        if not has_heartbeats:
            self.drop_presence()
        now = time.time()
        self.announce((node, now - PERIOD * (1 - node / nodes)) for node in range(nodes))
        estimate = sum(map(float, re.findall(r"about \$([\d.]+) a month", printed(self.command("check")))))

        run = self.follow()
        self.beat(nodes, self.WARM_UP)
        before = self.spent()
        self.beat(nodes, self.METERED)
        ours, theirs = ((after - first) / self.METERED for first, after in zip(before, self.spent()))
        self.arrives(run)

        figure(f"cost of {nodes} nodes {'with' if has_heartbeats else 'without'} heartbeats: ${ours:.2f} a month; "
               f"`check` says ${estimate:.2f}; a Global Table costs ${theirs:.2f}")
        self.assertAlmostEqual(estimate, ours, delta=ours / 4)
        return ours, theirs

    def test_idle(self):
        self.meter(0, True)

    def test_1000_nodes(self):
        self.meter(1000, True)

    def test_1000_nodes_without_heartbeats(self):
        self.meter(1000, False)

    def test_10000_nodes(self):
        self.meter(10000, True)

    def test_10000_nodes_without_heartbeats(self):
        ours, theirs = self.meter(10000, False)
        self.assertLess(ours, theirs / 4)
