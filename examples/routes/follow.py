"""Prints the leaders of a shard group as they change. Usage: follow.py GROUP NODE_ADDRESS..."""
import http.client, itertools, json, sys, time, urllib.request

def updates(url):
    with urllib.request.urlopen(url, timeout=1.5) as stream:  # a node sends an update every second
        parts = []
        for part in (json.loads(line[5:]) for line in stream if line.startswith(b"data:")):
            parts.append(part)
            if part.get("stale"):
                raise OSError("the node has lost contact with the cluster")
            if part.get("complete"):
                yield parts
                parts = []

routes, cursor = {}, ""
for address in itertools.cycle(sys.argv[2:]):
    try:
        for parts in updates(f"http://{address}/api/v1/shard-groups/{sys.argv[1]}/routes?cursor={cursor}"):
            if "group" in parts[0]:  # a whole map
                routes.clear()
            for part in parts:
                for shard in part["removed"]:
                    routes.pop(shard, None)
                for route in part["routes"]:
                    routes[route["shard"]] = route
                    print(f"shard {route['shard']}, epoch {route['epoch']}: {route['leader_endpoint']}", flush=True)
            cursor = parts[-1]["cursor"]
    except (OSError, ValueError, http.client.HTTPException) as error:
        print(f"{address}: {error}", file=sys.stderr)
        if getattr(error, "code", None) == 404:  # the group has been dropped
            routes, cursor = {}, ""
    time.sleep(0.1)
