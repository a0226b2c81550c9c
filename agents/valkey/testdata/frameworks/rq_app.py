"""An application with RQ, and the settings of its worker. frameworks_test.go describes how it is run."""
import os
import sys

QUEUES = [os.environ["QUEUE"]]
SENTINEL = {
    "INSTANCES": [(host, 26379) for host in os.environ["SENTINELS"].split()],
    "MASTER_NAME": os.environ["PRIMARY"],
    "PASSWORD": os.environ["PASSWORD"],
}


def record(number):
    with open(os.environ["DONE"], "a") as done:
        done.write(f"{number}\n")


if __name__ == "__main__":
    from redis.sentinel import Sentinel
    from rq import Queue

    server = Sentinel(SENTINEL["INSTANCES"], password=SENTINEL["PASSWORD"]).master_for(SENTINEL["MASTER_NAME"])
    queue = Queue(QUEUES[0], connection=server)
    for line in sys.stdin:
        try:
            queue.enqueue("rq_app.record", int(line))
            print("ok sent", flush=True)
        except Exception as error:
            print(repr(error), flush=True)
