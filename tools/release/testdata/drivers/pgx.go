// This program runs the statement in its second argument on the database in its first.
package main

import (
	"context"
	"log"
	"os"

	"github.com/jackc/pgx/v5"
)

func main() {
	conn, err := pgx.Connect(context.Background(), os.Args[1])
	if err == nil {
		_, err = conn.Exec(context.Background(), os.Args[2])
	}
	if err != nil {
		log.Fatal(err)
	}
}
