// This file checks for markers, writes them, and deletes old ones.

package rendezvous

import (
	"context"
	"database/sql"
	"errors"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	tidyEvery     = time.Minute
	deletedAtOnce = 250
)

// checked is the result of a check, with its open transaction.
type checked struct {
	tx         *sql.Tx
	hasMarkers bool
	progress   progress
}

// check looks for markers and a checkpoint in a new transaction, which lasts as long as ctx.
func (s *Store) check(ctx context.Context, db *sql.DB, ids []string, wanted checkpoint) (checked, error) {
	c, err := within(s.timeout(), func() (checked, error) {
		tx, err := db.BeginTx(ctx, &sql.TxOptions{ReadOnly: true})
		if err != nil {
			return checked{}, err
		}
		c, err := s.lookFor(ctx, tx, ids, wanted, db == s.Primary && db != s.Replica)
		if err != nil {
			tx.Rollback()
			return checked{}, err
		}
		return c, nil
	})
	if db == s.Primary && ctx.Err() == nil {
		s.notePrimary(err)
	}
	return c, err
}

func (s *Store) lookFor(
	ctx context.Context, tx *sql.Tx, ids []string, wanted checkpoint, isPrimary bool,
) (c checked, err error) {
	c = checked{tx, len(ids) == 0, reached}
	if wanted.position != nil {
		c.progress, err = s.compare(ctx, tx, wanted.position)
		if err != nil || c.progress == hidden || len(ids) == 0 {
			return c, err
		}
	}
	// A logical replica that is still copying its tables may have a marker without the data.
	var isStandby, isCopying bool
	err = tx.QueryRowContext(ctx, `
		SELECT pg_is_in_recovery(), EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r')`,
	).Scan(&isStandby, &isCopying)
	if isPrimary && isStandby {
		return c, errors.New("the pool Primary leads to a standby")
	}
	var rows []string
	if err == nil && !isCopying && (len(ids) > 0 || wanted.id != "") {
		rows, err = markersAndNotes(ctx, tx, slices.Concat(ids, split(wanted.id)))
	}
	if wanted.id != "" && !slices.Contains(rows, wanted.id) {
		c.progress = behind
	}
	c.hasMarkers = !slices.ContainsFunc(ids, func(id string) bool { return !proves(rows, id) })
	return c, err
}

// identity describes the replica. Nil: it is silent, which the next check reports.
func (s *Store) identity() *identity {
	s.servers.Lock()
	if time.Now().After(s.servers.identityUntil) {
		s.servers.identityUntil = time.Now().Add(remembered)
		s.servers.identity = sync.OnceValue(func() *identity {
			ctx, cancel := context.WithCancel(context.Background())
			defer cancel()
			own, _ := within(s.timeout(), func() (*identity, error) { return identityOf(ctx, s.Replica) })
			return own
		})
	}
	get := s.servers.identity
	s.servers.Unlock()
	return get()
}

func identityOf(ctx context.Context, db *sql.DB) (*identity, error) {
	var own identity
	query := "SELECT system_identifier::text FROM pg_control_system()"
	err := db.QueryRowContext(ctx, query).Scan(&own.server)
	if own.isCopy = isRefusal(err); err == nil {
		own.isCopy, err = isSubscriber(ctx, db)
	}
	if err == nil || own.isCopy {
		err = db.QueryRowContext(ctx, "SELECT current_database()::text").Scan(&own.database)
	}
	if err == nil {
		own.rows, err = markersAndNotes(ctx, db, nil)
	}
	if err != nil {
		return nil, err
	}
	return &own, nil
}

func isSubscriber(ctx context.Context, db Querier) (is bool, err error) {
	err = db.QueryRowContext(ctx, "SELECT EXISTS (SELECT FROM pg_subscription_rel)").Scan(&is)
	return is, err
}

func markersAndNotes(ctx context.Context, db Querier, ids []string) ([]string, error) {
	return listOf(ctx, db, `
		SELECT branch_id FROM rendezvous_branches
		WHERE branch_id = ANY(string_to_array($1, ',')) OR (branch_id > '=' AND branch_id < '>')`, ids)
}

// listOf returns the column branch_id of a query. Lists travel as text, which every driver knows.
func listOf(ctx context.Context, db Querier, query string, values []string) ([]string, error) {
	var rows string
	query = "SELECT coalesce(string_agg(branch_id, ','), '') FROM (" + query + ") found"
	err := db.QueryRowContext(ctx, query, strings.Join(values, ",")).Scan(&rows)
	return split(rows), err
}

// insertMarker writes a marker, and a record for the caller. It also returns which of the earlier
// markers the server has.
func (s *Store) insertMarker(
	ctx context.Context, conn *sql.Conn, earlier []string, caller string,
) (id, origin string, rows []string, err error) {
	if rows, err = markersAndNotes(ctx, conn, earlier); err != nil {
		return "", "", nil, err
	}
	var server, database string
	var nowMs int64
	err = conn.QueryRowContext(ctx, `
		SELECT system_identifier::text, current_database()::text,
			(extract(epoch FROM clock_timestamp()) * 1000)::bigint FROM pg_control_system()`,
	).Scan(&server, &database, &nowMs)
	if err != nil {
		return "", "", nil, err
	}
	end := ulid(max(nowMs, horizonMs(rows)+1))
	ids := []string{prefixOf(s.Service) + end}
	if caller != "" {
		ids = append(ids, "caller"+caller+"-"+end)
	}
	query := "INSERT INTO rendezvous_branches (branch_id) SELECT unnest(string_to_array($1, ','))"
	if _, err = conn.ExecContext(ctx, query, strings.Join(ids, ",")); err == nil {
		s.notePrimary(nil)
		s.tidyIfDue()
	}
	return ids[0], originOf(server, database, rows), rows, err
}

func (s *Store) tidyIfDue() {
	s.servers.Lock()
	defer s.servers.Unlock()
	if time.Now().After(s.servers.tidyAt) {
		s.servers.tidyAt = time.Now().Add(tidyEvery)
		go func() {
			if err := tidy(s.Primary); err != nil {
				s.count("failed_cleaning", err)
			}
		}()
	}
}

// tidy raises the horizon, and deletes the markers behind it.
func tidy(db *sql.DB) error {
	ctx, cancel := context.WithTimeout(context.Background(), tidyEvery)
	defer cancel()
	var limitMs int64
	err := db.QueryRowContext(ctx, `
		SELECT (extract(epoch FROM least(now() - interval '1 hour',
			(SELECT min(xact_start) - interval '2 minutes' FROM pg_stat_activity
			 WHERE backend_xid IS NOT NULL AND datname = current_database()),
			(SELECT min(prepared) - interval '2 minutes' FROM pg_prepared_xacts
			 WHERE database = current_database()))) * 1000)::bigint
		WHERE obj_description('rendezvous_branches'::regclass, 'pg_class')
			= 'Rendezvous: writers replace old markers by a horizon'`).Scan(&limitMs)
	if errors.Is(err, sql.ErrNoRows) {
		return nil
	}
	for deleted := int64(deletedAtOnce); err == nil && deleted == deletedAtOnce; {
		var result sql.Result
		result, err = db.ExecContext(ctx, `
			WITH note AS (
				INSERT INTO rendezvous_branches VALUES ('=horizon:' || $1, '2037-12-31')
				ON CONFLICT DO NOTHING)
			DELETE FROM rendezvous_branches WHERE branch_id = ANY(ARRAY(
				SELECT branch_id FROM rendezvous_branches
				WHERE (branch_id > '=horizon:' AND branch_id < '=horizon:' || $1)
					OR (written_at < now() - interval '1 hour' AND branch_id ~ $2
						AND left(right(branch_id, 26), 10) <= $1)
				LIMIT $3))`,
			digitsOf(limitMs), timedID.String(), deletedAtOnce)
		if err == nil {
			deleted, err = result.RowsAffected()
		}
	}
	return err
}

// isRefusal returns whether a server answers, but lacks a function, a table, a privilege or the role.
func isRefusal(err error) bool {
	var coded interface{ SQLState() string }
	return errors.As(err, &coded) && refusalCode.MatchString(coded.SQLState())
}

var refusalCode = regexp.MustCompile(`^(0A|25|42|55)`)

// within gives up on work after a time, because not every driver does when a server is silent.
func within[T any](limit time.Duration, work func() (T, error)) (none T, _ error) {
	var result T
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = work()
		done <- err
	}()
	select {
	case err := <-done:
		return result, err
	case <-time.After(limit):
		return none, errors.New("the database is too slow")
	}
}
