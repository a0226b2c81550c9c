"""The client's side of Cairn's call Own, which docs/how-to/owners.md describes. Copy this file into your service."""
import base64
import http.client
import json
import logging
import signal
import threading
import time


def now():
    """Reads a clock that keeps running while the machine is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Ownership(threading.Thread):
    """The work on one shard. Pass `epoch` to other systems as a fencing token, and return when `ended` is set."""

    def __init__(self, shard, epoch, span, work):
        super().__init__(daemon=True)
        self.id, self.epoch, self.ended = int(shard), int(epoch), threading.Event()
        # In a partitioned group, the shard owns the keys or hashes in [start, end). An empty end means no limit.
        self.span = tuple(base64.b64decode(span.get(bound, "")) for bound in ("start", "end"))
        self.work, self.failure, self.deadline, self.load, self.reported = work, "", 0, 0, 0

    def wait(self):
        """Returns True as soon as this process is the only owner, or False if the ownership has ended."""
        while now() >= self.deadline and not self.ended.wait(0.01):
            pass
        return not self.ended.is_set()

    def add_load(self, units):
        self.load += units

    def run(self):
        try:
            if self.wait():
                self.work(self)
        except Exception as error:
            self.failure = repr(error)
            raise


def own(node, group, work):
    """Calls work(ownership) in a thread for each shard. After SIGTERM or SIGINT, hands the shards over and returns."""
    stopping, tasks, cursor = threading.Event(), {}, "0"
    for number in signal.SIGTERM, signal.SIGINT:
        signal.signal(number, lambda *_: stopping.set())
    while cursor != "0" or not stopping.is_set():
        request = {"cursor": cursor, "stopping": stopping.is_set(), "running": {}, "failures": {}, "load": {}}
        for shard, task in list(tasks.items()):
            request["load"][shard] = task.load - task.reported
            task.reported += request["load"][shard]
            if task.is_alive():
                request["running"][shard] = task.epoch
            else:
                request["failures"][shard] = tasks.pop(shard).failure
        sent, response = now(), call(node, group, request)
        for shard in response["owned"].keys() - tasks.keys():
            tasks[shard] = Ownership(shard, response["owned"][shard], response.get("spans", {}).get(shard, {}), work)
        for shard, task in tasks.items():
            leased = response["leased"].get(shard) == str(task.epoch)
            task.deadline = sent + response["lease_micros"] / 1e6 if leased else 0
            if response["owned"].get(shard) != str(task.epoch):
                task.ended.set()
            if task.ident is None:
                task.start()
        if (cursor := response["cursor"]) == "0" and not stopping.is_set():
            time.sleep(0.5)


def call(node, group, request):
    """Returns the node's response. An error ends the session, so the process then owns nothing."""
    try:
        node.request("POST", f"/api/v1/shard-groups/{group}/own", json.dumps(request))
        response = node.getresponse()
        if response.status == 200:
            return json.load(response)
        logging.warning("the node refuses: %s", response.read().decode().strip())
    except (OSError, http.client.HTTPException) as error:
        logging.warning("no answer from the node: %s", error)
    node.close()
    return {"cursor": "0", "owned": {}, "leased": {}}
