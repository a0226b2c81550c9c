// What the applications for Node.js have in common. cluster_apps_test.go describes their environment, their input and
// their output.
const fs = require("node:fs");
const readline = require("node:readline");

const { HOSTS, USERNAME, PASSWORD, CA_FILE } = process.env;
exports.settings = { hosts: HOSTS.split(" "), username: USERNAME, password: PASSWORD, ca: fs.readFileSync(CA_FILE) };

exports.printResult = (result) => console.log(`ok ${result}`);
exports.printError = (error) => console.log(`${error}`.split("\n")[0]);

// main runs the consumer that the arguments name. Without arguments, it answers the requests on the input.
exports.main = (requests, consumers) => {
  const [consumer, key] = process.argv.slice(2);
  if (consumer) return consumers[consumer](key);
  readline.createInterface({ input: process.stdin }).on("close", process.exit).on("line", (line) => {
    const [request, key, number] = line.split(" ");
    requests[request](key, number).then(exports.printResult, exports.printError);
  });
};
