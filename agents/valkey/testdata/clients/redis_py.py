"""An application with redis-py. clients_test.go describes its arguments, its input and its output."""
import sys

from redis.exceptions import RedisError
from redis.sentinel import Sentinel

variant, password, script, *hosts = sys.argv[1:]
options = {"socket_timeout": 2, "password": password}
# This version cannot ask any Sentinel in RESP3, so only the servers get that option.
protocol = {"protocol": 3} if variant == "resp3" else {}
sentinel = Sentinel([(host, 26379) for host in hosts], sentinel_kwargs=options, **options, **protocol)
server = sentinel.slave_for("valkey") if variant == "replicas" else sentinel.master_for("valkey")
append = server.register_script(script)


def run(request, first=None, second=None, number=None):
    if request == "script":
        return append(keys=[first, second], args=[number])
    if request == "transaction":
        return server.pipeline(transaction=True).rpush(first, number).rpush(second, number).execute()[1]
    if request == "length":
        return server.llen(first)
    return server.info("replication")["role"]


for line in sys.stdin:
    try:
        print("ok", run(*line.split()), flush=True)
    except RedisError as error:
        print(f"{type(error).__name__}: {error}".splitlines()[0], flush=True)
