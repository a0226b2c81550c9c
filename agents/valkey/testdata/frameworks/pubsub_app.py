"""A publisher and a subscriber with redis-py. frameworks_test.go describes how they are run."""
import os
import sys
import time

from redis.exceptions import ConnectionError
from redis.sentinel import Sentinel

sentinels = [(host, 26379) for host in os.environ["SENTINELS"].split()]
server = Sentinel(sentinels, password=os.environ["PASSWORD"]).master_for(os.environ["PRIMARY"])
channel = os.environ["QUEUE"]


def publish():
    for line in sys.stdin:
        try:
            server.publish(channel, int(line))
            print("ok sent", flush=True)
        except Exception as error:
            print(repr(error), flush=True)


def subscribe():
    while True:
        try:
            with server.pubsub(ignore_subscribe_messages=True) as subscription:
                subscription.subscribe(channel)
                for message in subscription.listen():
                    with open(os.environ["DONE"], "a") as done:
                        done.write(f"{int(message['data'])}\n")
        except ConnectionError:
            time.sleep(0.1)


{"publish": publish, "subscribe": subscribe}[sys.argv[1]]()
