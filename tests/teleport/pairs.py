"""One cluster moves along every pair of backends that `init` offers. Each standby's file is taken as it is written."""

import re

import aws
import cluster
import firestore
import postgresql
from cluster import Machine, lock, user
from sandbox import Sandbox, driftless, figure, given, until

BACKENDS = {"s": "sqlite", "p": "postgresql", "e": "etcd", "d": "dynamodb", "f": "firestore"}
# A de Bruijn sequence: each of the 25 ordered pairs stands in it once.
TOUR = "sspsesdsfppepdpfeedefddffs"


class Pairs(Sandbox):
    def destination(self, backend, name):
        """Returns the options of `init` for a new store. Audit events go to the same kind of backend, if it holds any."""
        def uri(name):
            match backend:
                case "postgresql":
                    return self.postgresql.create(name)
                case "dynamodb":
                    return f"dynamodb://{name}?region={self.region.name}"
                case "firestore":
                    return f"firestore://{name}?projectID=tour&endpoint={firestore.ADDRESS}"
                case "etcd":
                    return f"etcd://127.0.0.1:2379/{name}?insecure=true"

        options = ["--standby", self.folder / name]
        if backend != "sqlite":
            options += ["--to", uri(name)]
        if backend not in ("sqlite", "etcd"):
            options += ["--to-audit", uri(f"{name}_audit")]
        return options

    def move(self, old, backend, name):
        file = self.folder / f"{name}.yaml"
        self.call(driftless(), "init", "--teleport-config", old.config, *self.destination(backend, name), "--enable-streams", "-o", file)
        # Pipelines that share a server need names of their own.
        file.write_text(re.sub(r"(- name|announced_by): ", rf"\g<0>{name}-", postgresql.as_driftless(file.read_text())))
        old.stop()
        self.call(driftless(), "clone", "-c", file)
        self.call(driftless(), "check", "-c", file)
        if backend in self.undrilled:
            self.undrilled.remove(backend)
            self.call(driftless(), "drill", "-c", file, "--real-backend", "--teleport", given("TELEPORT"))
        self.call(driftless(), "promote", "-c", file, "--source-lost")

        # Under another host name, Teleport would restart itself to renew its certificates.
        new = Machine(self, old.name, self.folder / f"{name}-standby.yaml")
        new.start()
        new.wait()
        return new

    def test_teleport_starts_with_each_standbys_file(self):
        self.assertEqual(len(set(zip(TOUR, TOUR[1:]))), len(BACKENDS) ** 2)
        self.region, _ = aws.start(self)
        self.postgresql = postgresql.Server(self, 5432)
        self.serve(2379, "etcd", "--data-dir", "etcd")
        firestore.emulator(self)
        self.undrilled = {"postgresql", "etcd", "dynamodb"}

        machine = Machine(self, "home", cluster.configure(self, ""))
        machine.start()
        machine.wait()
        pin = re.search(r"sha256:\w+", machine.tctl("status"))[0]
        for number, letter in enumerate(TOUR[1:]):
            name = f"site{number:02}{letter}"
            machine.create(user(name, "access"))
            machine = self.move(machine, BACKENDS[letter], name)
            self.assertIn(pin, machine.tctl("status"))
            machine.create(lock(name))

            def is_refused():
                signing = machine.shell(f"tctl auth sign --user={name} --out=user.pem --overwrite")
                return not signing.succeeds() and "lock targeting" in str(signing)

            until(f"{name} obeys a new lock", is_refused, machine.process)

        self.assertEqual(len(machine.names("locks")), len(TOUR) - 1)
        figure(f"teleport pairs: it has started with the standby's file, and obeyed a lock, for {len(TOUR) - 1} pairs")
