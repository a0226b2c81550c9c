// This program runs the statement in its second argument on the database in its first.
const { Client } = require("pg");

const client = new Client({ connectionString: process.argv[2] });
client.connect().then(() => client.query(process.argv[3])).then(() => client.end());
