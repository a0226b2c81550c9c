/*
 * cairn_lease.h: lets a database server check whether it may serve as the primary.
 *
 * The agent keeps the lease in a file, which the server maps into memory. A check reads three words and the clock, and
 * needs nothing from the agent. So a former primary stops serving even if its agent is stopped or has died.
 *
 *	static cairn_lease lease;
 *
 *	if (!cairn_lease_holds(&lease, slot, epoch) &&
 *		!(cairn_lease_open(&lease, path) && cairn_lease_holds(&lease, slot, epoch)))
 *		delay or refuse the request;
 *
 * slot is shard.Copy.Server.Slot, and epoch is shard.Copy.Epoch. Only cairn_lease_open must not run concurrently with
 * other calls. This file needs C11 and Linux. docs/how-to/agents.md describes the layout of the file.
 */
#ifndef CAIRN_LEASE_H
#define CAIRN_LEASE_H

#include <fcntl.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

/* The indexes of the file's words. */
#define CAIRN_LEASE_SLOTS 131072
#define CAIRN_LEASE_DEADLINE 2
#define CAIRN_LEASE_EPOCHS 3
#define CAIRN_LEASE_PATIENCE (CAIRN_LEASE_EPOCHS + CAIRN_LEASE_SLOTS)

/* CAIRN_ANY_EPOCH is safe only for a server that can take no writes unless its agent has made it lead. */
#define CAIRN_ANY_EPOCH UINT64_MAX

/* A cairn_lease that is all zeros is not open, and holds nothing. */
typedef struct
{
	const _Atomic uint64_t *words;
	dev_t device; /* of the mapped file */
	ino_t inode;
} cairn_lease;

/*
 * cairn_lease_open maps the file, unless the lease has mapped it already. It returns false if the agent has not created
 * the file yet; call it again later. The mapping stays valid when the agent restarts, and in a forked process.
 *
 * If the file is deleted, the agent creates another one, and the old one holds no lease any more. So call this
 * function again whenever the lease is missing. That costs one system call.
 */
static inline bool
cairn_lease_open(cairn_lease *lease, const char *path)
{
	const size_t size = (CAIRN_LEASE_PATIENCE + 1) * sizeof(uint64_t);
	void *former = (void *) lease->words;
	void *mem = MAP_FAILED;
	struct stat file;
	int fd;

	if (stat(path, &file) != 0 || (file.st_dev == lease->device && file.st_ino == lease->inode))
		return lease->words != NULL;
	fd = open(path, O_RDONLY | O_CLOEXEC);
	if (fd < 0)
		return lease->words != NULL;
	/* Reading beyond the last page would raise SIGBUS. */
	if (fstat(fd, &file) == 0 && file.st_size >= (off_t) size)
		mem = mmap(NULL, size, PROT_READ, MAP_SHARED, fd, 0);
	close(fd);
	if (mem == MAP_FAILED)
		return lease->words != NULL;
	lease->words = mem;
	lease->device = file.st_dev;
	lease->inode = file.st_ino;
	if (former != NULL)
		munmap(former, size);
	return true;
}

/* cairn_lease_now returns the nanoseconds since the boot. Unlike CLOCK_MONOTONIC, it counts a suspension too. */
static inline uint64_t
cairn_lease_now(void)
{
	struct timespec t;

	if (clock_gettime(CLOCK_BOOTTIME, &t) != 0)
		return UINT64_MAX;
	return (uint64_t) t.tv_sec * 1000000000 + (uint64_t) t.tv_nsec;
}

/*
 * cairn_lease_deadline returns the time of cairn_lease_now at which the lease ends unless it is renewed, or 0 if the
 * copy has none at that epoch. Use it only for timers: a hand-over ends the lease before its deadline.
 */
static inline uint64_t
cairn_lease_deadline(const cairn_lease *lease, uint32_t slot, uint64_t epoch)
{
	uint64_t held, deadline;

	if (lease->words == NULL || slot >= CAIRN_LEASE_SLOTS)
		return 0;
	held = lease->words[CAIRN_LEASE_EPOCHS + slot];
	if (held == 0 || (held != epoch && epoch != CAIRN_ANY_EPOCH))
		return 0;
	deadline = lease->words[CAIRN_LEASE_DEADLINE];
	/* The agent may have ended this right, and extended the deadline for other copies, since the first reading. */
	return lease->words[CAIRN_LEASE_EPOCHS + slot] == held ? deadline : 0;
}

/* cairn_lease_holds reports whether the copy may serve at an epoch now. It makes no system call. */
static inline bool
cairn_lease_holds(const cairn_lease *lease, uint32_t slot, uint64_t epoch)
{
	uint64_t now = cairn_lease_now();

	return now < cairn_lease_deadline(lease, slot, epoch);
}

/*
 * cairn_lease_patience returns the nanoseconds for which a request should wait for a missing lease before it fails.
 * That is shard.Copy.FailoverAfter, which an operator can change at any time.
 */
static inline uint64_t
cairn_lease_patience(const cairn_lease *lease)
{
	return lease->words == NULL ? 0 : lease->words[CAIRN_LEASE_PATIENCE];
}

#endif
