"""Measures the CPU cost of authorization and TLS. Needs an idle machine with two cores or more."""

import argparse
import functools
import subprocess

from harness import paired
from harness.common import add_binary_option, build_helenus

PASSWORD = "benchmark"


class Cluster(paired.Cluster):
    """A cluster whose client has its permissions through an inherited role."""

    def __init__(self, stack, auth=False, tls=False, **options):
        self.auth = auth
        self.tls = tls
        settings = [
            "auth.authenticator=password", f"auth.superuser_password={PASSWORD}",
            "cluster.secret=a secret of the benchmark cluster",
        ]
        super().__init__(stack, settings=settings if auth else [], **options)

    def create_certificate(self, *arguments):
        command = [self.binary, "cert", *arguments, "--dir", self.directory]
        subprocess.run(command, check=True, capture_output=True)

    def start(self, **options):
        if self.tls:
            self.create_certificate("ca")
            self.client_options += ["--ca-file", self.directory / "ca.pem"]
            for member in self.members:
                self.create_certificate("node", member.address, "--host", member.address)
                name = self.directory / member.address
                member.settings += [
                    "tls.client=required", "tls.internode=required", f"tls.key_file={name}.key",
                    f"tls.certificate_file={name}.pem", f"tls.ca_file={self.directory}/ca.pem",
                ]
        return super().start(**options)

    def create_keyspace(self):
        if not self.auth:
            super().create_keyspace()
            return
        login = [*self.client_options, "--password", PASSWORD, "--username"]
        self.client_options = [*login, "cassandra"]
        super().create_keyspace()
        self.shell(
            f"CREATE ROLE app WITH LOGIN = true AND PASSWORD = '{PASSWORD}';"
            "CREATE ROLE users; GRANT users TO app; GRANT CREATE ON ALL KEYSPACES TO users;"
            "GRANT SELECT, MODIFY ON KEYSPACE helenus_bench TO users;"
        )
        self.client_options = [*login, "app"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--rounds", type=int, default=60)
    options = parser.parse_args()
    start = functools.partial(Cluster, binary=options.binary or build_helenus())
    rounds = options.rounds
    print("| Workload | Configuration | µs CPU | Overhead |\n| --- | --- | --- | --- |")
    one_node = {
        "No security": {},
        "No security (control)": {},
        "Authorization": {"auth": True},
        "TLS": {"tls": True},
    }
    paired.compare("Read, one node", "read", 40_000, start, one_node, rounds)
    paired.compare("Write, one node", "write", 25_000, start, one_node, max(1, rounds // 2))
    three_nodes = {"No security": {"nodes": 3}, "TLS": {"nodes": 3, "tls": True}}
    paired.compare("50/50 mix, three nodes", "mixed", 15_000, start, three_nodes, max(1, rounds // 6))
