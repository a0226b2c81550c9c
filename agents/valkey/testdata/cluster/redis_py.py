"""An application with redis-py. cluster_apps_test.go describes its environment, its input and its output."""
import os
import sys

from redis.backoff import ConstantBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import RedisClusterException, RedisError, TimeoutError
from redis.retry import Retry

hosts = os.environ["HOSTS"].split()
username, password, ca_file = os.environ["USERNAME"], os.environ["PASSWORD"], os.environ["CA_FILE"]

cluster = RedisCluster(
    startup_nodes=[ClusterNode(host, 26379) for host in hosts],
    username=username, password=password, ssl=True, ssl_ca_certs=ca_file,
    socket_timeout=2, reinitialize_steps=1, retry=Retry(ConstantBackoff(0.1), 3),
)


def run(request, key, number):
    if request == "push":
        return cluster.rpush(key, number)
    if request == "last":
        return int(cluster.lindex(key, -1) or 0)
    try:
        return cluster.pipeline(transaction=True).rpush(key, number).rpush(key + ":twin", number).execute()[1]
    except TimeoutError:
        cluster.nodes_manager.initialize()  # unlike other commands, a transaction that times out keeps the map
        raise


def describe(error):
    return f"{type(error).__name__}: {error}".splitlines()[0]


def pop(key):
    while True:
        try:
            if reply := cluster.blpop([key], timeout=1):
                print("ok", int(reply[1]), flush=True)
        except (RedisError, RedisClusterException) as error:
            print(describe(error), flush=True)


if sys.argv[1:2] == ["pop"]:
    pop(sys.argv[2])
for line in sys.stdin:
    try:
        print("ok", run(*line.split()), flush=True)
    except (RedisError, RedisClusterException) as error:
        print(describe(error), flush=True)
