// This file chooses the server for each read.
//
// A read needs the request's markers, and a checkpoint: a position or a row of the primary, which
// stands for all earlier commits. Reads share a checkpoint until the request may have heard of a
// later write. If the budget refuses it, the request gives way, and needs its caller's records.

package rendezvous

import (
	"context"
	"database/sql"
	"slices"
	"sync"
	"time"
)

// After a longer time without a read, a request may have heard of a write.
const pause = 250 * time.Millisecond

// reads is what the reads of one request share.
type reads struct {
	need      *pendingNeed // nil: the next read takes a checkpoint
	isPaid    *bool        // whether the budget has paid for a fallback, if it was asked
	newsCount int
	active    time.Time
	deadline  time.Time // the end of Store.Wait, which begins when the first read has to wait
	failed    []*sql.DB // a request pays for each only once
}

// need has a checkpoint, or else the reason why the read lacks evidence, and perhaps records.
type need struct {
	checkpoint
	taken   time.Time
	records []string
	reason  string
}

// pendingNeed lets parallel reads wait for one answer.
type pendingNeed struct{ get func() need }

func settled(n need) *pendingNeed { return &pendingNeed{func() need { return n }} }

// choice has the transaction for a read, and the reason if the read lacks evidence.
type choice struct {
	tx        *sql.Tx
	isPrimary bool
	reason    string
}

// read is one call of Store.Read.
type read struct {
	*Store
	ctx context.Context
	req *request
}

// Read runs work on a server that has all earlier commits, or counts the read.
// Work has to read all its rows before it returns, and before its next query.
func (s *Store) Read(ctx context.Context, work func(Querier) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // ends the transactions of checks that have timed out
	req := requestOf(ctx)
	req.Lock()
	if req.hasAnswered || time.Since(req.reads.active) > pause {
		req.note(news{})
		req.reads.deadline, req.reads.failed = time.Time{}, nil
	}
	req.reads.active = time.Now()
	// No checkpoint covers a write that has no id and commits later.
	isVague := req.mayBeOpen && !req.isComplete(s.Service)
	req.Unlock()

	chosen := read{s, ctx, req}.chooseServer()
	var db Querier = s.Replica
	if chosen.tx != nil {
		defer chosen.tx.Rollback()
		db = chosen.tx // the check's transaction, because a pooler may send the next elsewhere
	}
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case isVague:
		s.countRead("cannot_know")
	case chosen.reason != "":
		s.countRead(chosen.reason)
	case chosen.isPrimary:
		s.count("moved_read", nil)
	}
	defer func() {
		req.Lock()
		defer req.Unlock()
		req.reads.active = time.Now()
		if chosen.isPrimary { // the request's data must not go back in time
			req.note(news{isFirm: true})
			req.reads.need = settled(need{checkpoint: checkpoint{needsPrimary: true}})
		}
	}()
	return work(db)
}

func (r read) chooseServer() choice {
	for wait := 2 * time.Millisecond; r.ctx.Err() == nil; wait = min(2*wait, 50*time.Millisecond) {
		pending, ids := r.requirements()
		n := pending.get()
		ids = append(ids, n.records...)
		if n.checkpoint == (checkpoint{}) && len(ids) == 0 {
			return choice{reason: n.reason}
		}
		hasMarkers, reason := true, "no_checkpoint"
		if !n.needsPrimary {
			c, ok := r.checkOnce(r.Replica, ids, n.checkpoint)
			if ok && c.hasMarkers && c.progress == reached {
				if time.Since(n.taken) <= free {
					r.budget.noteArrival()
				}
				return choice{tx: c.tx, reason: n.reason}
			}
			hasMarkers, reason = len(ids) == 0, "cannot_know"
			if ok {
				go c.tx.Rollback()
				hasMarkers, reason = c.hasMarkers, "timeout"
			}
			if c.progress == detached {
				return choice{reason: "no_checkpoint"}
			} else if c.progress == hidden { // the next checkpoint is a row
				r.replace(pending, r.takeCheckpoint)
				continue
			} else if left := r.waitLeft(n, hasMarkers); ok && left > 0 {
				time.Sleep(min(wait, left))
				continue
			}
		}
		if !hasMarkers || r.mayFallBack() {
			return r.fallBack(ids, reason)
		}
		r.replace(pending, func() need { return r.giveWay(true) })
	}
	return choice{}
}

func (r read) requirements() (*pendingNeed, []string) {
	r.req.Lock()
	hasOrigins := r.req.hasOrigins()
	r.req.Unlock()
	var own *identity
	if hasOrigins {
		own = r.identity()
	}
	r.req.Lock()
	defer r.req.Unlock()
	if r.req.reads.need == nil {
		r.req.reads.need = &pendingNeed{sync.OnceValue(r.takeCheckpoint)}
	}
	return r.req.reads.need, r.req.idsOf(r.Service, own)
}

// replace changes the request's need, unless news or a parallel read has done so.
func (r read) replace(old *pendingNeed, find func() need) {
	r.req.Lock()
	defer r.req.Unlock()
	if r.req.reads.need == old {
		r.req.reads.need = &pendingNeed{sync.OnceValue(find)}
	}
}

// lacksWrites returns whether the request's context or cookie is known to lack writes.
func (r read) lacksWrites() bool {
	r.req.Lock()
	defer r.req.Unlock()
	return len(r.req.claims) > 0 || slices.Contains(r.req.requests, "+") || !r.req.isComplete(r.Service)
}

func (r read) priority() priority {
	if r.lacksWrites() {
		return firm
	}
	r.req.Lock()
	defer r.req.Unlock()
	return r.req.priority
}

// waitLeft returns how much longer the read waits for the replica.
func (r read) waitLeft(n need, hasMarkers bool) (left time.Duration) {
	if hasMarkers {
		if left = free - time.Since(n.taken); r.priority() != firm {
			return left
		}
	}
	r.req.Lock()
	defer r.req.Unlock()
	if r.req.reads.deadline.IsZero() {
		r.req.reads.deadline = time.Now().Add(r.Wait)
	}
	return max(left, time.Until(r.req.reads.deadline))
}

func (r read) mayFallBack() bool {
	p := r.priority()
	r.req.Lock()
	defer r.req.Unlock()
	if p != firm && r.req.reads.isPaid == nil {
		isPaid := r.budget.pays(p)
		r.req.reads.isPaid = &isPaid
	}
	return p == firm || *r.req.reads.isPaid
}

// fallBack checks the primary too: it lacks open transactions, and what a failover has lost.
func (r read) fallBack(ids []string, reason string) choice {
	if !r.req.isMessage && !r.mayAskPrimary() {
		return choice{reason: reason}
	}
	defer r.budget.charge(time.Now())
	c, ok := r.checkOnce(r.Primary, ids, checkpoint{})
	if c.hasMarkers {
		reason = ""
	} else if ok {
		reason = "timeout"
	}
	return choice{c.tx, ok, reason}
}

func (r read) takeCheckpoint() need {
	if r.SkipCheckpoints && !r.lacksWrites() {
		return need{}
	}
	p := r.priority()
	if p == page && r.budget.isDistant() {
		return need{reason: "distant_primary"}
	}
	if p != firm && !r.budget.admits(p) {
		return r.giveWay(true)
	}
	if taken, ok := ask(r, r.checkpoint); ok {
		return need{checkpoint: taken, taken: time.Now()}
	}
	if p == firm {
		return need{reason: "no_checkpoint"}
	}
	return r.giveWay(false)
}

func (r read) giveWay(mayAsk bool) need {
	// A browser, and a caller with the token, have named their writes themselves.
	if r.req.caller == "" || r.priority() == page {
		return need{reason: "own_writes"}
	}
	if mayAsk && r.budget.admitsRecords() {
		if ids, ok := ask(r, func() ([]string, error) { return r.records(r.req.caller) }); ok {
			return need{records: ids, reason: "own_writes"}
		}
	}
	return need{reason: "no_checkpoint"}
}

// ask returns the primary's answer, or false if that would take too long.
func ask[T any](r read, question func() (T, error)) (answer T, ok bool) {
	if !r.req.isMessage && !r.mayAskPrimary() {
		return answer, false
	}
	defer r.budget.charge(time.Now())
	limit := 2 * r.timeout() // for the round that has begun, and for the next one
	if r.priority() != firm {
		limit = r.budget.limit()
	}
	answer, err := within(limit, question)
	return answer, err == nil
}

// checkOnce calls Store.check, unless that has failed for this request. False: there is no result.
func (r read) checkOnce(db *sql.DB, ids []string, wanted checkpoint) (checked, bool) {
	r.req.Lock()
	hasFailed := slices.Contains(r.req.reads.failed, db)
	r.req.Unlock()
	if hasFailed {
		return checked{}, false
	}
	c, err := r.check(r.ctx, db, ids, wanted)
	if err != nil && r.ctx.Err() == nil {
		r.req.Lock()
		r.req.reads.failed = append(r.req.reads.failed, db)
		r.req.Unlock()
		r.count("failed_look", err)
	}
	return c, err == nil
}
