<?php
// An application with phpredis. cluster_apps_test.go describes its environment, its input and its output.
$hosts = explode(" ", getenv("HOSTS"));
[$username, $password, $caFile] = [getenv("USERNAME"), getenv("PASSWORD"), getenv("CA_FILE")];

$seeds = array_map(fn($host) => "$host:26379", $hosts);
$connect = fn() => new RedisCluster(null, $seeds, 2, 2, false, [$username, $password], ["cafile" => $caFile]);

function run(RedisCluster $cluster, string $request, string $key, string $number) {
    $result = match ($request) {
        "push" => $cluster->rPush($key, $number),
        "last" => $cluster->lIndex($key, -1),
        "transaction" => $cluster->multi()->rPush($key, $number)->rPush("$key:twin", $number)->exec(),
    };
    $results = is_array($result) ? $result : [$result];
    if (in_array(false, $results, true)) {
        throw new RedisClusterException($cluster->getLastError() ?? "the result is false");
    }
    return end($results);
}

// Each object lasts for a second, like that of a slow web request. Version 5.3.7 crashes if it is redirected away
// from a primary whose replicas it does not know.
[$cluster, $expiry] = [null, 0];
while ($line = fgets(STDIN)) {
    try {
        if ($cluster === null || microtime(true) > $expiry) {
            [$cluster, $expiry] = [$connect(), microtime(true) + 1];
        }
        $result = run($cluster, ...explode(" ", trim($line)));
        echo "ok $result\n";
    } catch (RedisClusterException | RedisException $error) {
        $cluster = null; // after an error in a transaction, the object would stay in that transaction
        echo get_class($error), ": ", strtok($error->getMessage(), "\n"), "\n";
    }
}
