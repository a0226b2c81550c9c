package postgres

// walDir is the directory pg_wal of a server. Its methods need no session.
type walDir struct{ server server }

// walOf returns the WAL of a server.
func walOf(s server) walDir { return walDir{s} }
