// Package rendezvous lets the reads of a request see all earlier commits, on replicas of PostgreSQL
// and across services. It needs no server, and follows proto/FORMAT.md of Rendezvous.
//
// Start with Store.Middleware, Store.Write and Store.Read.
package rendezvous

import (
	"cmp"
	"context"
	"database/sql"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	header      = "rendezvous-context"
	tokenHeader = "rendezvous-token"
)

// Store is one database with its replica.
type Store struct {
	Service          string // the name of the data, with which the ids of its markers begin
	Primary, Replica *sql.DB
	Wait             time.Duration // how long all reads of a request wait for its known writes
	Timeout          time.Duration // limits each step of the middleware's own SQL. 0: 2 s
	// Secret signs the cookie, the token and calls. Set it only where users call the service directly.
	Secret string
	// SkipCheckpoints leaves checkpoints to the requests that are known to lack writes.
	SkipCheckpoints bool
	// Count gets the name of an event and perhaps its error. Nil: each is logged once a minute.
	Count func(event string, err error)

	budget  budget
	servers servers

	mutex      sync.Mutex // for the rest
	reasons    map[string]int64
	quietUntil map[string]time.Time
}

// Querier is what a read gets: the replica, or a transaction.
type Querier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

type request struct {
	secret, method string
	isMessage      bool
	lines          []tokenLine // of the cookie and the token

	sync.Mutex // for the rest
	state
	news
	hasLeft     bool // whether another service knows of the request
	hasAnswered bool
	reads       reads
}

type requestKey struct{}

// requestOf returns the request of a context. Outside of the middleware, each call has its own.
func requestOf(ctx context.Context) *request {
	if req, ok := ctx.Value(requestKey{}).(*request); ok {
		return req
	}
	req := &request{state: newState(ulid(time.Now().UnixMilli()))}
	req.raise(reading)
	return req
}

// Middleware puts the request into the context of each call. It panics if the Store is invalid.
func (s *Store) Middleware(next http.Handler) http.Handler {
	if s.Service == "" || s.Primary == nil || s.Replica == nil {
		panic("rendezvous: set Service, Primary and Replica")
	}
	if s.Secret != "" && len(s.Secret) < 16 {
		panic("rendezvous: Secret needs at least 16 characters")
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		req, isReceived := s.receive(r)
		known := slices.Clone(req.unacknowledged)
		response := &responseWriter{w, sync.OnceFunc(func() {
			req.Lock()
			defer req.Unlock()
			req.hasAnswered = true
			if isReceived && (req.hasWrites || req.isFirm) {
				s.setContext(w, req.response(known, req.news))
			} else if req.hasWrites && s.Secret != "" {
				s.setToken(w, r, req)
			}
		})}
		next.ServeHTTP(response, r.WithContext(context.WithValue(r.Context(), requestKey{}, req)))
		response.addHeaders()
	})
}

// Message returns the context for the work on a queue's message, whose reads never give way.
// The text is the message's header "rendezvous-context", and may be empty.
func (s *Store) Message(ctx context.Context, text string) context.Context {
	received, ok := parse(text) // nobody signs a message
	if !ok {
		received = newState(ulid(time.Now().UnixMilli()))
	}
	if !ok && text != "" {
		s.count("context_lost", nil)
		received.lose()
	}
	received.raise(firm)
	req := &request{state: received, secret: s.Secret, isMessage: true}
	return context.WithValue(ctx, requestKey{}, req)
}

func (s *Store) receive(r *http.Request) (req *request, isReceived bool) {
	texts := r.Header.Values(header)
	member := fromBaggage(strings.Join(r.Header.Values("baggage"), ","))
	if texts == nil && member != "" {
		texts = []string{member}
	}
	text := strings.Join(texts, ",")
	received, isReceived := parse(text)
	isBelieved := isReceived && (s.Secret == "" || isSigned(s.Secret, text))
	if !isReceived {
		received = newState(ulid(time.Now().UnixMilli()))
	} else if !isBelieved {
		received = received.unverified()
	}
	req = &request{state: received, secret: s.Secret, method: r.Method}
	keepsCookie := texts == nil && isBrowser(r.Header)
	if !isBelieved && !keepsCookie {
		req.caller = callerKey(s.Secret, r.Header, r.RemoteAddr)
	}
	if isReceived {
		return req, true
	}
	switch {
	case texts != nil && s.Secret != "": // a stranger's header must not fail other services
		s.count("context_lost", nil)
		req.claims = []string{"*"}
	case texts != nil:
		s.count("context_lost", nil)
		req.lose()
	case s.Secret == "":
		s.count("no_context", nil)
	}
	hasToken := s.Secret != "" && s.readTokens(r, req)
	if mayWrite(r.Method) {
		req.raise(writing)
	} else if !keepsCookie && !hasToken {
		req.raise(reading)
	}
	return req, false
}

// Inject sets the header of a call or a message to one of your own services.
func Inject(ctx context.Context, h http.Header) {
	req := requestOf(ctx)
	req.Lock()
	defer req.Unlock()
	req.hasLeft = true
	h.Set(header, signContext(req.secret, req.encode()))
}

// LearnResponse adds what a called service has written. The response is nil if the call has failed.
func LearnResponse(ctx context.Context, response *http.Response) {
	if response == nil {
		Learn(ctx, nil)
	} else if response.Request == nil {
		Learn(ctx, response.Header)
	} else {
		requestOf(ctx).learnFrom(response.Header, cmp.Or(response.Request.Method, http.MethodGet))
	}
}

// Learn is like LearnResponse, and assumes that the call had the method of the current request.
func Learn(ctx context.Context, h http.Header) {
	req := requestOf(ctx)
	req.learnFrom(h, req.method)
}

func (req *request) learnFrom(h http.Header, method string) {
	req.Lock()
	defer req.Unlock()
	var learned news
	if texts := h.Values(header); texts != nil {
		learned = req.learn(strings.Join(texts, ","))
	} else if h.Get("rendezvous-writes") != "" {
		return
	} else if mayWrite(method) {
		learned = unknownWrites
	}
	req.note(learned)
}

// note makes later reads take a new checkpoint. The caller holds the lock.
func (req *request) note(n news) {
	req.news = news{req.hasWrites || n.hasWrites, req.hasUnknown || n.hasUnknown, req.isFirm || n.isFirm}
	req.reads.need, req.reads.isPaid = nil, nil
	req.reads.newsCount++
	if n.isFirm {
		req.raise(firm)
	}
}

// Write runs work in a transaction on the primary, and then writes a marker behind it.
func (s *Store) Write(ctx context.Context, work func(*sql.Tx) error) error {
	conn, err := s.Primary.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	tx, err := conn.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	req := requestOf(ctx)
	if err := work(tx); err != nil {
		req.Lock()
		defer req.Unlock()
		req.note(news{}) // the work has seen the primary
		return err
	}
	err = tx.Commit()
	if err := s.mark(conn, req); err != nil { // also after an error: the commit may have succeeded
		s.count("failed_marker", err)
	}
	return err
}

func (s *Store) mark(conn *sql.Conn, req *request) error {
	// The marker is due even if the caller has gone, so this is not the context of the call.
	ctx, cancel := context.WithTimeout(context.Background(), s.timeout())
	defer cancel()
	req.Lock()
	earlier, caller, newsCount := req.idsOf(s.Service, nil), req.caller, req.reads.newsCount
	req.Unlock()
	id, origin, rows, err := s.insertMarker(ctx, conn, earlier, caller)
	req.Lock()
	defer req.Unlock()
	isLatest := newsCount == req.reads.newsCount
	if err != nil {
		req.note(news{hasWrites: true})
		req.lose()
		return err
	}
	req.markers[id], req.hasWrites = origin, true
	req.unacknowledged = union(req.unacknowledged, id)
	for _, one := range earlier { // the marker replaces those that its server has
		if cmp.Or(req.markers[one], req.earlier[one]) == origin && proves(rows, one) {
			req.drop(one)
		}
	}
	req.reads.need, req.reads.active = nil, time.Now()
	if isLatest { // it also saves later reads their checkpoint
		req.reads.need = settled(need{checkpoint: checkpoint{id: id}, taken: time.Now()})
	}
	return nil
}

// ReadsWithoutEvidence returns the number of reads that may have been stale, by reason.
func (s *Store) ReadsWithoutEvidence() map[string]int64 {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	reasons := map[string]int64{}
	maps.Copy(reasons, s.reasons)
	return reasons
}

func (s *Store) countRead(reason string) {
	s.mutex.Lock()
	if s.reasons == nil {
		s.reasons = map[string]int64{}
	}
	s.reasons[reason]++
	s.mutex.Unlock()
	s.count("read_without_evidence", nil)
}

func (s *Store) count(event string, err error) {
	if s.Count != nil {
		s.Count(event, err)
		return
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.quietUntil == nil {
		s.quietUntil = map[string]time.Time{}
	}
	if time.Now().After(s.quietUntil[event]) {
		s.quietUntil[event] = time.Now().Add(time.Minute)
		slog.Warn("rendezvous", "event", event, "error", err, "reads_without_evidence", s.reasons)
	}
}

func (s *Store) timeout() time.Duration { return cmp.Or(s.Timeout, 2*time.Second) }
