// An application with node-redis. clients_test.go describes its arguments, its input and its output.
const { createSentinel } = require("redis");
const readline = require("node:readline");

const [variant, password, script, ...hosts] = process.argv.slice(2);
const server = createSentinel({
  name: "valkey",
  sentinelRootNodes: hosts.map((host) => ({ host, port: 26379 })),
  nodeClientOptions: { password },
  sentinelClientOptions: { password },
  replicaPoolSize: variant === "replicas" ? 1 : 0,
});
server.on("error", () => {}); // the client connects again by itself
const connected = server.connect();

async function run(request, first, second, number) {
  await connected;
  if (request === "length") return server.lLen(first);
  if (request === "role") return (await server.evalRo("return redis.call('INFO', 'replication')")).match(/role:(\w+)/)[1];
  if (request === "script") return server.eval(script, { keys: [first, second], arguments: [number] });
  return (await server.multi().rPush(first, number).rPush(second, number).exec())[1];
}

readline.createInterface({ input: process.stdin }).on("close", process.exit).on("line", (line) =>
  run(...line.split(" ")).then((result) => console.log(`ok ${result}`), (error) => console.log(`${error}`)));
