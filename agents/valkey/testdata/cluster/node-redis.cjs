// An application with node-redis.
const { createCluster } = require("redis");
const { main, printResult, settings } = require("./application.cjs");

const { hosts, username, password, ca } = settings;

const cluster = createCluster({
  rootNodes: hosts.map((host) => ({ socket: { host, port: 26379 } })),
  defaults: {
    username, password, pingInterval: 500,
    socket: { tls: true, ca, connectTimeout: 2000, socketTimeout: 2000, reconnectStrategy: 200 },
  },
  topologyRefreshOnReconnectionAttemptStrategy: 200,
});
cluster.on("error", (error) => console.error(`${error}`));

cluster.connect().then(() => main({
  push: (key, number) => cluster.rPush(key, number),
  last: (key) => cluster.lIndex(key, -1),
  transaction: (key, number) => cluster.multi().rPush(key, number).rPush(`${key}:twin`, number).exec(),
  publish: (channel, number) => cluster.sPublish(channel, number),
}, {
  subscribe: (channel) => cluster.sSubscribe(channel, printResult),
}));
