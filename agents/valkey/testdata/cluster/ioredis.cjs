// An application with ioredis, and with BullMQ on top of it.
const { Cluster } = require("ioredis");
const { main, printError, printResult, settings } = require("./application.cjs");

const { hosts, username, password, ca } = settings;

// The time-out must exceed the longest blocking read, which is 10 s for a worker of BullMQ.
const socketTimeout = process.argv[2] === "work" ? 12000 : 2000;

const cluster = new Cluster(hosts.map((host) => ({ host, port: 26379 })), {
  redisOptions: { username, password, tls: { ca }, connectTimeout: 2000, socketTimeout },
});
cluster.on("error", (error) => console.error(`${error}`));

let queue;

main({
  push: (key, number) => cluster.rpush(key, number),
  last: (key) => cluster.lindex(key, -1),
  async transaction(key, number) {
    const results = await cluster.multi().rpush(key, number).rpush(`${key}:twin`, number).exec();
    for (const [error] of results) if (error) throw error;
  },
  async enqueue(name, number) {
    const { Queue } = require("bullmq");
    queue ??= new Queue(name, { connection: cluster }).on("error", (error) => console.error(`${error}`));
    await queue.add("record", { number });
  },
}, {
  async pop(key) {
    for (;;) await cluster.blpop(key, 1).then((reply) => reply && printResult(reply[1]), printError);
  },
  work(name) {
    const { Worker } = require("bullmq");
    new Worker(name, async (job) => job.data.number, { connection: cluster })
      .on("completed", (_, number) => printResult(number))
      .on("error", printError);
  },
});
