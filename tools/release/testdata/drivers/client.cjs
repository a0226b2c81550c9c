// This program keeps a connection to the database in its argument, runs each line of its input, and prints the result.
const { Pool } = require("pg");

const pool = new Pool({ connectionString: process.argv[2], idleTimeoutMillis: 0 });
pool.on("error", () => {}); // the pool replaces an idle connection that has failed
require("readline").createInterface({ input: process.stdin }).on("line", (statement) => {
  pool.query(statement).then(() => console.log("ok"), (error) => console.log(error.message));
});
