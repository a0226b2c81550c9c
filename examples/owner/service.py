"""Works on the partitions of its node (cairn start --owner group=jobs,shards=16). Usage: service.py NODE_ADDRESS"""
import http.client
import sys

from cairn_owner import own


def work(o):
    while o.wait():
        sys.stdout.write(f"working on partition {o.id} with token {o.epoch}\n")
        o.add_load(1)
        o.ended.wait(0.1)


own(http.client.HTTPConnection(sys.argv[1], timeout=2), "jobs", work)
