// This file takes checkpoints and finds records on the primary, and compares the replica with them.
// All requests of a process share these questions.

package rendezvous

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	retryAfter = time.Second      // how long a primary that has not answered is left alone
	remembered = 10 * time.Second // how long the replica's identity, or its lack of positions, counts
)

// A snapshot lists no open subtransactions, and that of a standby lists nothing at all.
const positionQuery = `
	SELECT (SELECT system_identifier::text FROM pg_control_system()),
		extract(epoch FROM pg_postmaster_start_time())::text, xmax,
		CASE WHEN xmax - xmin > 256 THEN 'many' ELSE array_to_string(ARRAY(
			SELECT id FROM generate_series(xmin, xmax - 1) id WHERE txid_status(id) = 'in progress'), ',')
		END, pg_is_in_recovery(), %s
	FROM txid_current_snapshot() snapshot,
		txid_snapshot_xmin(snapshot) xmin, txid_snapshot_xmax(snapshot) xmax
	WHERE %s`

var (
	// An asynchronous commit waits 0.2 s for its flush, which a row brings at once.
	ofPrimary = fmt.Sprintf(positionQuery, `
		array_to_string(ARRAY(SELECT (pg_stat_get_wal_senders()).pid), ','),
		(pg_current_wal_insert_lsn() - '0/0')::bigint, 0`,
		"current_setting('synchronous_commit') <> 'off'")
	// A transaction that keeps its snapshot would read older data than the position suggests.
	ofReplica = fmt.Sprintf(positionQuery, `
		coalesce((pg_stat_get_wal_receiver()).pid::text, ''),
		coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::bigint,
		coalesce(greatest(pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn()) - '0/0', 0)::bigint`,
		"current_setting('transaction_isolation') = 'read committed'")
)

// position is what a server has said about its log and its transactions.
type position struct {
	system, started, running string
	peers                    string // the process ids of a primary's senders, or a standby's receiver
	xmax, lsn, received      int64
	isStandby                bool
}

// checkpoint has one of its fields.
type checkpoint struct {
	position     *position
	id           string // of a row
	needsPrimary bool   // no replica reaches it
}

// progress says whether a server has a checkpoint.
type progress int

const (
	behind progress = iota
	reached
	hidden   // the server has no position to compare
	detached // the server follows another primary
)

// servers is what a process knows about its primary and its replica.
type servers struct {
	checkpoints rounds[checkpoint]
	records     rounds[[]string]

	sync.Mutex              // for the rest
	retryAt       time.Time // zero while the primary answers
	rowsUntil     time.Time // until then, positions prove nothing, so checkpoints are rows
	feeds         []string  // the connections over which a standby is known to get the primary's log
	identity      func() *identity
	identityUntil time.Time
	tidyAt        time.Time
}

// mayAskPrimary returns false while the primary is silent, apart from one probe at a time.
func (s *Store) mayAskPrimary() bool {
	s.servers.Lock()
	defer s.servers.Unlock()
	isDue := time.Now().After(s.servers.retryAt)
	if isDue && !s.servers.retryAt.IsZero() {
		s.servers.retryAt = time.Now().Add(s.timeout() + retryAfter)
	}
	return isDue
}

func (s *Store) notePrimary(err error) {
	s.servers.Lock()
	defer s.servers.Unlock()
	s.servers.retryAt = time.Time{}
	if err != nil && !isRefusal(err) {
		s.servers.retryAt = time.Now().Add(retryAfter)
	}
}

func (s *Store) usesRows() bool {
	s.servers.Lock()
	defer s.servers.Unlock()
	return time.Now().Before(s.servers.rowsUntil)
}

func (s *Store) useRows() {
	s.servers.Lock()
	defer s.servers.Unlock()
	s.servers.rowsUntil = time.Now().Add(remembered)
}

func (s *Store) checkpoint() (checkpoint, error) {
	return s.servers.checkpoints.join("", func([]string) (checkpoint, error) {
		began := time.Now()
		taken, err := askPrimary(s, s.newCheckpoint)
		if isRefusal(err) {
			taken, err = checkpoint{needsPrimary: true}, nil
		}
		if err == nil {
			s.budget.noteCheckpoint(time.Since(began))
		}
		return taken, err
	})
}

func (s *Store) newCheckpoint(ctx context.Context) (checkpoint, error) {
	if !s.usesRows() {
		if p, err := readPosition(ctx, s.Primary, ofPrimary); p != nil || err != nil {
			return checkpoint{position: p}, err
		}
		s.useRows()
	}
	id := "rendezvous-checkpoint-" + ulid(time.Now().UnixMilli())
	_, err := s.Primary.ExecContext(ctx, `
		INSERT INTO rendezvous_branches (branch_id)
		SELECT $1::text FROM set_config('synchronous_commit', 'local', true)`, id)
	if err == nil {
		s.tidyIfDue()
	}
	return checkpoint{id: id}, err
}

// records returns the newest records of a caller. Parallel writes commit in any order.
func (s *Store) records(caller string) ([]string, error) {
	all, err := s.servers.records.join(caller, func(callers []string) ([]string, error) {
		return askPrimary(s, func(ctx context.Context) ([]string, error) {
			return listOf(ctx, s.Primary, `
				SELECT branch_id FROM unnest(string_to_array($1, ',')) key, LATERAL (
					SELECT branch_id FROM rendezvous_branches
					WHERE branch_id > 'caller' || key || '-0' AND branch_id < 'caller' || key || '-8'
					ORDER BY branch_id DESC LIMIT 16) newest`, callers)
		})
	})
	isOthers := func(id string) bool { return !strings.HasPrefix(id, "caller"+caller+"-") }
	return slices.DeleteFunc(slices.Clone(all), isOthers), err
}

// compare returns whether the server of a transaction has all that the primary had committed.
//
// A standby has that if it has replayed the log up to the wanted position. The end of the log may
// wait long for its flush, so it also suffices that the same transactions have ended. A former
// primary has positions too, but it has lost its standbys, or they are ahead.
func (s *Store) compare(ctx context.Context, tx *sql.Tx, wanted *position) (progress, error) {
	standby, err := readPosition(ctx, tx, ofReplica)
	if err != nil {
		return behind, err
	}
	isRelated := standby != nil && standby.system == wanted.system
	isSame := isRelated && standby.started == wanted.started
	if isSame && wanted.peers == "" { // there is only one server
		return reached, nil
	}
	if isRelated && !isSame && !standby.isStandby {
		if subscribes, err := isSubscriber(ctx, tx); !subscribes {
			return detached, err
		}
	}
	if !isRelated || standby.peers == "" {
		s.useRows()
		return hidden, nil
	}
	if wanted.peers == "" {
		return detached, nil
	}
	isExcused := len(without(split(standby.running), split(wanted.running)...)) == 0
	isLevel := standby.xmax == wanted.xmax && isExcused && standby.running != "many"
	if !isLevel && standby.lsn < wanted.lsn {
		return behind, nil
	}
	return s.proveFeed(standby, wanted)
}

func (s *Store) proveFeed(standby, wanted *position) (progress, error) {
	feed := fmt.Sprintln(wanted.started, wanted.peers, standby.started, standby.peers)
	s.servers.Lock()
	isProven := slices.Contains(s.servers.feeds, feed)
	s.servers.Unlock()
	if !isProven && standby.received > wanted.lsn {
		later, err := s.checkpoint()
		if err != nil || later.position == nil || later.position.started != wanted.started {
			return hidden, err
		}
		if standby.received > later.position.lsn {
			return detached, nil
		}
	}
	s.servers.Lock()
	defer s.servers.Unlock()
	s.servers.feeds = union(s.servers.feeds[max(len(s.servers.feeds)-64, 0):], feed)
	return reached, nil
}

// readPosition returns nil if the server has no position, or hides it.
func readPosition(ctx context.Context, db Querier, query string) (*position, error) {
	var p position
	err := db.QueryRowContext(ctx, query).Scan(
		&p.system, &p.started, &p.xmax, &p.running, &p.isStandby, &p.peers, &p.lsn, &p.received)
	if errors.Is(err, sql.ErrNoRows) || isRefusal(err) {
		return nil, nil
	}
	return &p, err
}

func askPrimary[T any](s *Store, question func(context.Context) (T, error)) (T, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	answer, err := within(s.timeout(), func() (T, error) { return question(ctx) })
	s.notePrimary(err)
	if err != nil {
		s.count("failed_checkpoint", err)
	}
	return answer, err
}

// rounds lets callers share a question, of which one runs at a time. Nobody joins a round that has
// begun, because its answer could lack a commit from before that caller.
type rounds[T any] struct {
	running sync.Mutex

	sync.Mutex // for the rest
	keys       []string
	next       func() (T, error)
}

func (r *rounds[T]) join(key string, ask func(keys []string) (T, error)) (T, error) {
	r.Lock()
	if r.next == nil {
		r.next = sync.OnceValues(func() (T, error) {
			r.running.Lock()
			defer r.running.Unlock()
			r.Lock()
			keys := r.keys
			r.keys, r.next = nil, nil
			r.Unlock()
			return ask(keys)
		})
	}
	r.keys = union(r.keys, key)
	next := r.next
	r.Unlock()
	return next()
}
