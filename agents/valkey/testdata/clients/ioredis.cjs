// An application with ioredis. clients_test.go describes its arguments, its input and its output.
const Redis = require("ioredis");
const readline = require("node:readline");

const [, password, script, ...hosts] = process.argv.slice(2);
const sentinels = hosts.map((host) => ({ host, port: 26379 }));
const server = new Redis({ sentinels, name: "valkey", password, sentinelPassword: password, failoverDetector: true });
server.on("error", () => {}); // the client connects again by itself
server.defineCommand("appendToBoth", { numberOfKeys: 2, lua: script });

async function run(request, first, second, number) {
  if (request === "script") return server.appendToBoth(first, second, number);
  const results = await server.multi().rpush(first, number).rpush(second, number).exec();
  for (const [error] of results) if (error) throw error;
  return results[1][1];
}

readline.createInterface({ input: process.stdin }).on("close", process.exit).on("line", (line) =>
  run(...line.split(" ")).then((result) => console.log(`ok ${result}`), (error) => console.log(`${error}`)));
