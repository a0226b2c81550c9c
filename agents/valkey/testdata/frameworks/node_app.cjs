// Applications with BullMQ and ioredis. frameworks_test.go describes their environment, their input and their output.
const fs = require("node:fs");
const readline = require("node:readline");

const { SENTINELS, PRIMARY, PASSWORD, QUEUE, DONE } = process.env;
const sentinels = SENTINELS.split(" ").map((host) => ({ host, port: 26379 }));
const connection = { sentinels, name: PRIMARY, password: PASSWORD };
const logErrors = (emitter) => emitter.on("error", (error) => console.error(`${error}`));
const record = (number) => fs.appendFileSync(DONE, `${number}\n`);

function produce(send) {
  readline.createInterface({ input: process.stdin }).on("close", process.exit).on("line", (line) =>
    send(line).then(() => console.log("ok sent"), (error) => console.log(`${error}`.split("\n")[0])));
}

const roles = {
  enqueue() {
    const queue = logErrors(new (require("bullmq").Queue)(QUEUE, { connection }));
    produce((number) => queue.add("record", { number }));
  },
  work() {
    logErrors(new (require("bullmq").Worker)(QUEUE, async (job) => record(job.data.number), { connection }));
  },
  publish() {
    const server = logErrors(new (require("ioredis"))(connection));
    produce((number) => server.publish(QUEUE, number));
  },
  subscribe() {
    const server = logErrors(new (require("ioredis"))(connection));
    server.on("message", (_, number) => record(number)).subscribe(QUEUE);
  },
};
roles[process.argv[2]]();
