"""Measures both packages in alternating turns with bare gRPC calls, and with the npm package etcd3 at etcd.

Each system has three nodes on loopback. The clients use the leader, 1,000 keys in one shard, and values of 100 bytes.
Shardd has its default settings, except that it does not balance, so the leader stays where it is.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import Cluster, free_addresses

HERE = Path(__file__).parent
LOADS = [("node", 64), ("node", 1), ("asyncio", 64), ("asyncio", 1), ("blocking", 1)]


def start(stack, command, **options):
    process = stack.enter_context(subprocess.Popen(command, text=True, **options))
    stack.callback(process.kill)
    return process


def start_etcd(stack, program, directory):
    """Returns the address of the leader, which spares etcd's requests a hop."""
    urls = [f"http://{address}" for address in free_addresses(6)]
    members = ",".join(f"e{i}={urls[3 + i]}" for i in range(3))
    for i in range(3):
        flags = [f"--name=e{i}", f"--data-dir={directory}/e{i}", f"--initial-cluster={members}"]
        flags += [f"--{name}-client-urls={urls[i]}" for name in ("listen", "advertise")]
        flags += [f"--{name}-peer-urls={urls[3 + i]}" for name in ("listen", "initial-advertise")]
        start(stack, [program, *flags], stderr=subprocess.DEVNULL)
    etcdctl = [Path(program).with_name("etcdctl"), f"--endpoints={','.join(urls[:3])}", "--command-timeout=60s"]
    subprocess.check_output([*etcdctl, "get", "ready"])
    statuses = json.loads(subprocess.check_output([*etcdctl, "endpoint", "status", "--write-out=json"]))
    return next(s["Endpoint"] for s in statuses if s["Status"]["header"]["member_id"] == s["Status"]["leader"])


def measure(process, **turn):
    print(json.dumps({**turn, "keys": 1000}), file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())


def compare(process, clients, turns, **load):
    """Prints the medians of the turns, and that of the package's rate divided by each other client's in the same round."""
    results = {client: [] for client in clients}
    for turn in range(turns + 1):
        for client in clients[:: -1 if turn % 2 else 1]:
            results[client].append(measure(process, client=client, **load))
    ours = results["package"][1:]
    for client, (_warm_up, *theirs) in results.items():
        ratios = sorted(a["rate"] / b["rate"] for a, b in zip(ours, theirs, strict=True))
        rate, cpu = (statistics.median(result[name] for result in theirs) for name in ("rate", "cpu"))
        ratio = "" if client == "package" else f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(
            f"| {load['form']} | {load['concurrency']} | {load['operation']} | {client} | {rate:,.0f} | {cpu:.0f} | {ratio} |",
            flush=True,
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--etcd", default=shutil.which("etcd"), help="the program, with etcdctl in the same directory")
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=1, help="the length of a turn")
    parser.add_argument("--only", default="", help="a pattern for names such as node-64-get")
    flags = parser.parse_args()
    if not flags.etcd:
        parser.error("etcd is not on PATH: pass --etcd")
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        address = stack.enter_context(Cluster(directory, 3, memory_flags=())).create().leader_of("key/")
        etcd = start_etcd(stack, flags.etcd, directory)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        script = Path(os.environ["SDK_PROJECT"], "load.mjs")
        node = start(stack, ["node", script, address, etcd, HERE.parent.parent / "api"], **pipes)
        python = start(stack, [sys.executable, HERE / "load.py", address], **pipes)
        for client in ("package", "etcd3"):
            measure(node, client=client, operation="put", concurrency=64, seconds=0)  # writes all keys
        print("| form | calls at once | call | client | calls/s | client's CPU, µs a call | the package's rate, of this |")
        print("|---|--:|---|---|--:|--:|--:|")
        for form, concurrency in LOADS:
            for operation in ("get", "put"):
                clients = [
                    "package",
                    "bare",
                    *["bare with id"] * (operation == "put"),
                    *["etcd3"] * ((form, concurrency) == LOADS[0]),
                ]
                if re.search(flags.only, f"{form}-{concurrency}-{operation}"):
                    load = {"form": form, "concurrency": concurrency, "operation": operation, "seconds": flags.seconds}
                    compare(node if form == "node" else python, clients, flags.turns, **load)


if __name__ == "__main__":
    main()
