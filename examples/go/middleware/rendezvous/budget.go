package rendezvous

import (
	"sync"
	"time"
)

// priority is the order in which requests give up their checkpoints. The field g has these numbers.
type priority int

const (
	page priority = iota
	reading
	writing
	firm // never gives way
)

const (
	free           = 100 * time.Millisecond // ordinary lag, and an ordinary answer of the primary
	share          = 0.2
	burst          = 12
	full           = 3 * time.Second // the time that a rested process may spend at once
	recordsReserve = 400 * time.Millisecond
	distant        = 30 * time.Millisecond
)

var reserves = [...]time.Duration{2 * time.Second, 800 * time.Millisecond, 600 * time.Millisecond}

// budget bounds what a process pays for the checkpoints that nobody has asked for.
//
// In steady trouble, a share of the requests may fall back, and the process may wait for its
// primary for the same share of the time. Shares bound a fleet of any size, which rates would not.
// For example, a replica begins to lag. The first 12 requests fall back, the next 48 give way, and
// from then on every fifth falls back. Each priority leaves a reserve to the higher ones.
type budget struct {
	sync.Mutex
	debt         float64 // the paid requests that the share has not covered yet
	spentBurst   float64
	troubleUntil time.Time // until then, a request that could not pay tries no checkpoint either
	spent        time.Duration
	charged      time.Time

	slowCount           int
	nearUntil, measured time.Time
}

// admits adds a request's share, and returns whether that request may take a checkpoint.
func (b *budget) admits(p priority) bool {
	b.Lock()
	defer b.Unlock()
	b.debt = max(b.debt-share, 0)
	return b.hasTime(p) && (time.Now().After(b.troubleUntil) || b.hasShare(p))
}

func (b *budget) admitsRecords() bool {
	b.Lock()
	defer b.Unlock()
	return b.left(time.Now()) >= recordsReserve
}

// pays returns whether a request whose checkpoint is late may fall back.
func (b *budget) pays(p priority) bool {
	b.Lock()
	defer b.Unlock()
	b.troubleUntil = time.Now().Add(3 * time.Second)
	if !b.hasTime(p) || !b.hasShare(p) {
		return false
	}
	b.debt, b.spentBurst = b.debt+1, min(b.spentBurst+1, burst)
	return true
}

// noteArrival notes that a checkpoint has arrived in ordinary time. Only that renews the burst.
func (b *budget) noteArrival() {
	b.Lock()
	defer b.Unlock()
	b.troubleUntil = time.Time{}
	if b.debt == 0 {
		b.spentBurst = max(b.spentBurst-share, 0)
	}
}

// limit returns how long a request that may give way waits for the primary.
func (b *budget) limit() time.Duration {
	b.Lock()
	defer b.Unlock()
	return free + min(b.left(time.Now()), time.Second)
}

// charge pays for the time that an answer of the primary has taken. Delays that overlap count once.
func (b *budget) charge(began time.Time) {
	b.Lock()
	defer b.Unlock()
	from, now := began.Add(free), time.Now()
	if from.Before(b.charged) {
		from = b.charged
	}
	if from.Before(now) {
		cost := time.Duration((1 - share) * float64(now.Sub(from)))
		b.spent, b.charged = min(full-b.left(from)+cost, full), now
	}
}

func (b *budget) noteCheckpoint(took time.Duration) {
	b.Lock()
	defer b.Unlock()
	b.slowCount, b.measured = b.slowCount+1, time.Now()
	if took < distant { // overload is no distance, so one quick checkpoint counts for long
		b.slowCount, b.nearUntil = 0, time.Now().Add(10*time.Minute)
	}
}

// isDistant returns whether a checkpoint would cost the round trip that the replica should save.
func (b *budget) isDistant() bool {
	b.Lock()
	defer b.Unlock()
	return b.slowCount >= 5 && time.Now().After(b.nearUntil) && time.Since(b.measured) < time.Minute
}

func (b *budget) left(at time.Time) time.Duration {
	return full - max(b.spent-time.Duration(share*float64(at.Sub(b.charged))), 0)
}

func (b *budget) hasTime(p priority) bool { return b.left(time.Now()) >= reserves[p] }

func (b *budget) hasShare(p priority) bool {
	return b.spentBurst+1 <= burst || b.debt < float64(p)+share/2
}
