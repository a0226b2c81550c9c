package postgres

import "syscall"

// wakeArchiver makes the archiver try again. After three failures, it would pause for a minute.
func (s server) wakeArchiver() { s.signalAll("archiver", syscall.SIGUSR1) }
