"""Real nodes on loopback, and a proxy that loses responses."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import threading
import time
from http.client import HTTPConnection
from pathlib import Path

PATIENCE = 60
"""Seconds that a test waits for anything. A busy machine is slow, so no test depends on less."""
PORTS = iter(range(10_000 + os.getpid() % 97 * 100, 20_000))
"""Each process starts at another hundred."""
SMALL_NODE = ("--memtable=16MiB", "--cache=32MiB", "--entry-cache=32MiB")
"""The memtables take all of this block cache, so it is not fit for measurements."""


def program(name):
    return str(Path(os.environ["SDK_BIN"]) / name)


def until(condition, what, seconds=PATIENCE, every=0.02):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(every)
    return result


def free_addresses(count):
    """The ports are below those that the kernel gives to connections, so a killed node finds its own still free."""
    addresses = []
    while len(addresses) < count:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port := next(PORTS))):
            addresses.append(f"127.0.0.1:{port}")
    return addresses


class Cluster:
    def __init__(self, directory, size, memory_flags=SMALL_NODE):
        self.directory, self._memory_flags = Path(directory), memory_flags
        addresses = free_addresses(2 * size)
        self.addresses, self._http = addresses[:size], addresses[size:]
        self.node_flags, self.ctl_flags = [], []
        self._processes = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for node in list(self._processes):
            self.kill(node)

    def create(self, *splits):
        for node in range(len(self.addresses)):
            self.start(node)
        self.ctl("init", *self.addresses, *(f"--split={key}" for key in splits))
        self.wait_healthy()
        return self

    def add(self):
        member = self.addresses[0]
        for addresses in (self.addresses, self._http):
            addresses += free_addresses(1)
        self.start(len(self.addresses) - 1, f"--join={member}")
        until(lambda: self.addresses[-1] in self.ctl("nodes", "list"), "the node to join")
        self.wait_healthy()

    def start(self, node, *flags):
        command = [
            program("shardd"),
            "start",
            f"--data-dir=n{node}",
            f"--listen={self.addresses[node]}",
            f"--http={self._http[node]}",
        ]
        command += ["--balance=false", *self._memory_flags, *self.node_flags, *flags]
        with open(self.directory / f"n{node}.log", "a") as log:
            self._processes[node] = subprocess.Popen(command, cwd=self.directory, env={}, stdout=log, stderr=log)

    def kill(self, node, how=signal.SIGKILL):
        process = self._processes.pop(node)
        process.send_signal(how)
        process.wait()

    def pause(self, node):
        self._processes[node].send_signal(signal.SIGSTOP)

    def resume(self, node):
        self._processes[node].send_signal(signal.SIGCONT)

    def wait_healthy(self):
        self.ctl("health", "--wait")

    def ctl(self, *arguments):
        command = [
            program("shardctl"),
            f"--endpoints={','.join(self.addresses)}",
            f"--timeout={PATIENCE}s",
            *self.ctl_flags,
            *arguments,
        ]
        # No saved context of the user may apply.
        environment = {"HOME": str(self.directory), "XDG_CONFIG_HOME": str(self.directory)}
        done = subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"shardctl {arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    def leader_of(self, key):
        leader = json.loads(self.ctl("shards", "locate", key, "--output=json"))["leader"]
        return next(node["address"] for node in json.loads(self.ctl("nodes", "list", "--output=json")) if node["id"] == leader)

    def metric(self, name):
        """Returns the sum of a metric over all nodes and labels."""
        total = 0
        for address in self._http:
            with contextlib.closing(HTTPConnection(address)) as connection:
                connection.request("GET", "/metrics")
                lines = connection.getresponse().read().decode().splitlines()
            total += sum(float(line.split()[-1]) for line in lines if line.startswith(name))
        return total


class Proxy:
    """Forwards connections to a node. While it is deaf, requests arrive but responses are lost."""

    def __init__(self, target):
        self.deaf, self.target = False, target
        self.sent = []
        """The bytes that the client has sent on each connection."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._sockets = []
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._sockets.append(self._listener)
        self.heal()

    def heal(self):
        """Breaks the open connections, which may have lost bytes, and lets new ones work."""
        sockets, self._sockets = self._sockets, []
        for each in sockets:
            with each, contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        self.deaf = False

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                try:
                    node = socket.create_connection(tuple(self.target.split(":")))
                except ConnectionRefusedError:
                    client.close()
                    continue
                self._sockets += [client, node]
                self.sent.append(sent := bytearray())
                threading.Thread(target=self._copy, args=(client, node, sent), daemon=True).start()
                threading.Thread(target=self._copy, args=(node, client, None), daemon=True).start()

    def _copy(self, source, sink, sent):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if sent is not None:
                    sent += data
                elif self.deaf:
                    break
                sink.sendall(data)
            while data and source.recv(1 << 16):
                pass
            sink.shutdown(socket.SHUT_RDWR)
