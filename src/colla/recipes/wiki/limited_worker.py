"""Runs functions in a worker process, with limits on processor time and memory.

A short page can keep Markdown or difflib busy for hours. A thread cannot be stopped, and a regular expression
holds the global interpreter lock, so it would stop the whole wiki.

The server has threads and so cannot fork. A supervisor, forked before they start, replaces the worker.
"""

import logging
import multiprocessing
import os
import pickle
import resource
import signal
import socket
import threading
from multiprocessing.connection import Connection

from django.core.cache import cache
from django.db import connections

CPU_S_MAX = 5
MEMORY_BYTES_MAX = 512 << 20
"""Scaling a large photo needs about half of this."""
RESULT_BYTES_MAX = 16 << 20
WAIT_S_MAX = 15
RETRY_AFTER_S = 120
FORK = multiprocessing.get_context("fork")


class LimitedWorker:
    """Makes one call at a time."""

    def start(self):
        """Fork the supervisor, after the functions that it calls are defined and before any thread starts."""
        connections.close_all()  # An SQLite connection must not cross a fork.
        self._turn = threading.Lock()
        self._calls, incoming = socket.socketpair()
        self._supervisor = os.fork()
        if self._supervisor == 0:
            try:
                self._calls.close()
                supervise(incoming)
            finally:
                os._exit(0)
        incoming.close()

    def check_health(self):
        """Raise `ChildProcessError` if the supervisor has ended."""
        if os.waitpid(self._supervisor, os.WNOHANG)[0]:
            raise ChildProcessError("the worker's supervisor has ended")

    def call(self, text, function, *arguments):
        """Return `function(*arguments)`, or None if it fails, exceeds a limit or waits too long for its turn.

        `text` is the input that decides the cost. After a failure, it is not tried for `RETRY_AFTER_S`.
        """
        key = f"failed-{function.__name__}-{hash(text)}"
        if cache.get(key) or not self._turn.acquire(timeout=WAIT_S_MAX):
            return None
        try:
            if cache.get(key):
                return None
            # Each call has its own connection, so a worker that dies leaves no half message for the next.
            ours, theirs = FORK.Pipe()
            with ours, theirs:
                socket.send_fds(self._calls, [b"."], [theirs.fileno()])
                theirs.close()
                ours.send((function, arguments))
                return pickle.loads(ours.recv_bytes(RESULT_BYTES_MAX))
        except EOFError, OSError:
            logging.error("%s failed or exceeded its limits on %d characters", function.__name__, len(text))
            cache.set(key, True, RETRY_AFTER_S)
            return None
        finally:
            self._turn.release()


worker = LimitedWorker()


def supervise(incoming):
    """Start a worker whenever a call arrives and there is none, until the server ends."""
    while incoming.recv(1, socket.MSG_PEEK):
        process = FORK.Process(target=answer_calls, args=[incoming])
        process.start()
        process.join()


def answer_calls(incoming):
    """Answer calls until the server ends. An exception, or the timer's signal, ends this process."""
    inherited, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if inherited == resource.RLIM_INFINITY or inherited > MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    while descriptors := socket.recv_fds(incoming, 1, 1)[1]:
        with Connection(descriptors[0]) as caller:
            signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
            function, arguments = caller.recv()
            result = function(*arguments)
            connections.close_all()
            caller.send(result)
