package session

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// ErrNoDonor means that only the primary's files can be copied now.
var ErrNoDonor = errors.New("no other standby streams and has caught up")

// PrepareDonor returns a standby other than c whose files can be copied instead of the primary's, for a backup or a
// clone. The standby has replayed a new checkpoint. So the copy starts on the primary's timeline, and has all that was
// committed before the call.
func PrepareDonor(ctx context.Context, primary *pgx.Conn, c shard.Copy) (donor shard.Member, _ error) {
	if _, err := queryDonor(ctx, primary, c, 0 /* replayed */); err != nil {
		return donor, err
	}
	if _, err := primary.Exec(ctx, "checkpoint"); err != nil {
		return donor, err
	}
	var flushed uint64
	if err := primary.QueryRow(ctx, "select "+SQLFlushed).Scan(&flushed); err != nil {
		return donor, err
	}
	waiting, cancel := context.WithTimeout(ctx, donorReplayTimeout)
	defer cancel()
	for {
		donor, err := queryDonor(ctx, primary, c, flushed) // the end of waiting would close the session
		if !errors.Is(err, ErrNoDonor) || tasks.Wait(waiting, tasks.Tick) != nil {
			return donor, err
		}
	}
}

// HasDonor reports whether another standby is known to stream from the primary at the epoch of c.
func HasDonor(ctx context.Context, primary *pgx.Conn, c shard.Copy) bool {
	_, err := queryDonor(ctx, primary, c, 0 /* replayed */)
	return err == nil
}

// CheckDonor returns an error unless a donor still streams from the primary at the epoch of c.
func CheckDonor(ctx context.Context, primary *pgx.Conn, c shard.Copy, donor shard.Member) error {
	c.Members = []shard.Member{donor}
	_, err := queryDonor(ctx, primary, c, 0 /* replayed */)
	if errors.Is(err, ErrNoDonor) {
		return fmt.Errorf("the standby at %s no longer streams", donor.Endpoint)
	}
	return err
}

func queryDonor(ctx context.Context, primary *pgx.Conn, c shard.Copy, replayed uint64) (shard.Member, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	senders, err := QuerySenders(ctx, primary)
	if err != nil {
		return shard.Member{}, err
	}
	return chooseDonor(c, senders, replayed)
}

// chooseDonor returns the first standby that has replayed up to an LSN. A standby streams under the name of a voter
// only if it is whole, and has no WAL that the leader of that epoch lacks. An observer may be delayed or far away.
func chooseDonor(c shard.Copy, senders []Sender, replayed uint64) (shard.Member, error) {
	for _, m := range c.Members {
		if m.Replica == c.Replica || m.Replica == c.Leader.Replica || m.Observer || m.Leaving || m.Endpoint == "" {
			continue
		}
		if s := FindVoter(senders, c, m.Replica); s.Streaming && s.Replayed >= replayed {
			return m, nil
		}
	}
	return shard.Member{}, ErrNoDonor
}
