// Package rendezvous lets the reads of a request see its writes, on replicas of PostgreSQL and
// across services. It needs no server, and follows proto/FORMAT.md of Rendezvous.
//
// Start with Store.Write and Store.Read. The sections after them have the SQL and the formats.
package rendezvous

import (
	"bufio"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"maps"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	header         = "rendezvous-context"
	tokenHeader    = "rendezvous-token"
	tokenLifetimeS = 60
	defaultTimeout = 2 * time.Second
	tidyEveryS     = 60
	deletedAtOnce  = 250

	tokensMax        = 64   // of one call
	proxyBufferBytes = 4096 // nginx answers 502 if the headers of a response have more
	reservedBytes    = 384  // for the server's headers, and the names and attributes of ours
	stampsBytes      = 600  // the five headers with the stamps of a response
)

// Store is one database with its replica.
type Store struct {
	Service          string // the name of the data, the same in all applications that use it
	Primary, Replica *sql.DB
	Wait             time.Duration // how long all reads of a request together wait for the replica
	Timeout          time.Duration // limits each check or write of a marker. 0: 2 s
	// Secret signs the cookie, the token and calls. Set it only where users call the service directly.
	Secret string
	// Count gets the name of an event and perhaps its error, for your metrics. Nil: they are logged.
	Count func(event string, err error)

	tidyAtS atomic.Int64
}

// Querier is what a read gets: the replica, or a transaction.
type Querier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

type request struct {
	lines  []tokenLine // of the cookie and the token
	secret string

	sync.Mutex // for the rest
	state
	hasWritten bool
	hasLeft    bool      // whether another service knows of the request
	deadline   time.Time // the end of the budget, which begins when the first read has to wait
	failed     []*sql.DB // a request pays for each only once
}

type requestKey struct{}

// requestOf returns the request of a context. Outside of the middleware, each call has its own.
func requestOf(ctx context.Context) *request {
	if req, ok := ctx.Value(requestKey{}).(*request); ok {
		return req
	}
	return &request{state: newState(ulid(time.Now().UnixMilli()))}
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
		req.secret = s.Secret
		known := slices.Clone(req.unacknowledged)
		response := &responseWriter{w, sync.OnceFunc(func() {
			req.Lock()
			defer req.Unlock()
			if req.hasWritten && isReceived {
				s.setContext(w, req.response(known))
			} else if req.hasWritten && s.Secret != "" {
				s.setToken(w, r, req)
			}
		})}
		next.ServeHTTP(response, r.WithContext(context.WithValue(r.Context(), requestKey{}, req)))
		response.addHeaders()
	})
}

func (s *Store) receive(r *http.Request) (req *request, isReceived bool) {
	texts := r.Header.Values(header)
	member := fromBaggage(strings.Join(r.Header.Values("baggage"), ","))
	if texts == nil && member != "" {
		texts = []string{member}
	}
	text := strings.Join(texts, ",")
	if received, ok := parse(text); ok {
		if s.Secret != "" && !isSigned(s.Secret, text) {
			received = received.unverified()
		}
		return &request{state: received}, true
	}
	req = &request{state: newState(ulid(time.Now().UnixMilli()))}
	if texts != nil {
		s.count("context_lost", nil)
	}
	switch {
	case s.Secret != "": // a stranger's header must not fail other services, so nothing is lost
		values := split(strings.Join(r.Header.Values(tokenHeader), ","))
		if len(values) > tokensMax {
			values = values[len(values)-tokensMax:]
			s.count("no_room", nil)
		}
		if cookie, err := r.Cookie("rendezvous"); err == nil {
			values = append(values, cookie.Value)
		}
		for _, value := range values {
			req.lines = append(req.lines, readToken(s.Secret, strings.TrimSpace(value), time.Now())...)
		}
		for _, line := range req.lines {
			maps.Copy(req.earlier, line.markers)
		}
		if lostUntilS(s.Secret, cookiesOf(r)) > 0 {
			req.others = append(req.others, "b=+")
		}
	case texts != nil:
		req.lose()
	default:
		s.count("no_context", nil)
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

// Learn adds what a called service has written. It takes the headers of the response.
func Learn(ctx context.Context, h http.Header) {
	if texts := h.Values(header); texts != nil {
		req := requestOf(ctx)
		req.Lock()
		defer req.Unlock()
		req.hasWritten = true
		req.learn(strings.Join(texts, ","))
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
	if err := work(tx); err != nil {
		return err
	}
	err = tx.Commit()
	s.mark(conn, requestOf(ctx)) // also after an error: the commit may have succeeded
	return err
}

func (s *Store) mark(conn *sql.Conn, req *request) {
	// The marker is due even if the caller has gone, so this is not the context of the call.
	ctx, cancel := context.WithTimeout(context.Background(), cmp.Or(s.Timeout, defaultTimeout))
	defer cancel()
	if err := insertMarker(ctx, conn, s.Service, req); err != nil {
		req.Lock()
		req.hasWritten = true
		req.lose()
		req.Unlock()
		s.count("failed_marker", err)
		return
	}
	dueS, nowS := s.tidyAtS.Load(), time.Now().Unix()
	if nowS >= dueS && s.tidyAtS.CompareAndSwap(dueS, nowS+tidyEveryS) {
		go func() {
			if err := tidy(s.Primary); err != nil {
				s.count("failed_cleaning", err)
			}
		}()
	}
}

// Read runs work on a server that has the writes of the request, or counts the read.
// Work has to read all its rows before it returns.
func (s *Store) Read(ctx context.Context, work func(Querier) error) error {
	req := requestOf(ctx)
	req.Lock()
	ids, isComplete := req.idsOf(s.Service), req.isComplete(s.Service)
	claimed, hasAllIDs := req.claimedIDsOf(s.Service)
	req.Unlock()
	for _, line := range req.lines {
		isComplete = isComplete && line.isComplete(s.Service)
	}
	canLook := isComplete && hasAllIDs // only the primary has writes without an id
	if canLook && len(ids)+len(claimed) == 0 {
		return work(s.Replica)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // ends the transactions of marker checks that have timed out

	for pause := 2 * time.Millisecond; canLook; pause = min(2*pause, 100*time.Millisecond) {
		tx, hasAll := s.checkMarkers(ctx, req, s.Replica, slices.Concat(ids, claimed))
		if tx == nil {
			break
		}
		if hasAll {
			defer tx.Rollback()
			return work(tx) // in the same transaction, because a pooler may send the next elsewhere
		}
		go tx.Rollback()
		if len(claimed) > 0 { // a visitor may have invented them
			break
		}
		left := req.budgetLeft(s.Wait)
		if left <= 0 {
			break
		}
		time.Sleep(min(pause, left))
	}
	// The primary needs evidence too: it lacks open transactions, and what a failover has lost.
	tx, hasAll := s.checkMarkers(ctx, req, s.Primary, ids)
	if tx != nil {
		defer tx.Rollback()
	}
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case isComplete && hasAll:
		s.count("moved_read", nil)
	default:
		s.count("read_without_evidence", nil)
	}
	if tx == nil {
		return work(s.Replica)
	}
	return work(tx)
}

func (req *request) budgetLeft(wait time.Duration) time.Duration {
	req.Lock()
	defer req.Unlock()
	if req.deadline.IsZero() {
		req.deadline = time.Now().Add(wait)
	}
	return time.Until(req.deadline)
}

// checkMarkers looks for markers in a new transaction, and leaves it open. It returns nil after a failure.
func (s *Store) checkMarkers(ctx context.Context, req *request, db *sql.DB, ids []string) (*sql.Tx, bool) {
	req.Lock()
	hasFailed := slices.Contains(req.failed, db)
	req.Unlock()
	if hasFailed {
		return nil, false
	}
	var tx *sql.Tx
	var hasAll bool
	done := make(chan error, 1)
	go func() { // not every driver gives up when a server is silent
		var err error
		if tx, err = db.BeginTx(ctx, &sql.TxOptions{ReadOnly: true}); err == nil {
			if hasAll, err = lookFor(ctx, tx, ids); err != nil {
				tx.Rollback()
			}
		}
		done <- err
	}()
	var err error
	select {
	case err = <-done:
	case <-time.After(cmp.Or(s.Timeout, defaultTimeout)):
		err = errors.New("the database is too slow")
	}
	if err == nil {
		return tx, hasAll
	}
	if ctx.Err() == nil {
		req.Lock()
		req.failed = append(req.failed, db)
		req.Unlock()
		s.count("failed_look", err)
	}
	return nil, false
}

func (s *Store) count(event string, err error) {
	if s.Count != nil {
		s.Count(event, err)
	} else {
		slog.Warn("rendezvous", "event", event, "error", err)
	}
}

// roomIn returns how many bytes the values of our headers may have together.
func roomIn(h http.Header) int {
	used, limit := 0, proxyBufferBytes
	for name, values := range h {
		for _, value := range values {
			used += len(name) + len(value) + len(": \r\n")
		}
	}
	for limit < used { // the response needs a larger buffer even without us
		limit *= 2
	}
	return limit - used - reservedBytes
}

func (s *Store) setContext(w http.ResponseWriter, text string) {
	if len(text) > roomIn(w.Header()) {
		text = "cut" // an unreadable context reports the loss
		s.count("no_room", nil)
	}
	w.Header().Set(header, text)
}

func (s *Store) setToken(w http.ResponseWriter, r *http.Request, req *request) {
	own := req.state
	own.earlier, own.replaced, own.others = nil, nil, nil
	expiresS := time.Now().Unix() + 1 + tokenLifetimeS
	lines := []string{fmt.Sprintf("%d %s", expiresS, own.encode())}
	if !req.hasLeft {
		lines[0] += ";s=1"
	}
	for _, line := range req.lines {
		isCovered := strings.HasSuffix(line.text, ";s=1") && len(line.unnamed) == 0
		for id := range line.markers {
			_, isNeeded := req.earlier[id]
			isCovered = isCovered && !isNeeded
		}
		if !isCovered {
			lines = union(lines, line.text)
		}
	}
	for len(lines) > 8 || len(strings.Join(lines, "\n")) > 2100 {
		lines = lines[:len(lines)-1]
	}
	room, token := roomIn(w.Header()), signToken(s.Secret, lines)
	var stamps [][2]string
	if len(token)+stampsBytes <= room {
		room, stamps = room-stampsBytes, newStamps(s.Secret, cookiesOf(r), expiresS)
	} else {
		s.count("no_room", nil)
	}
	for len(token) > room {
		if len(lines) <= 1 {
			return
		}
		lines = lines[:len(lines)-1]
		token = signToken(s.Secret, lines)
	}
	// A shared cache must not store the token.
	w.Header().Add("Cache-Control", "private")

	fitsTwice := len(token) <= min(1500, room/2)
	usesToken := r.Header.Get(tokenHeader) != ""
	if fitsTwice || usesToken {
		w.Header().Set(tokenHeader, token)
	}
	if !fitsTwice && usesToken {
		return
	}
	for _, pair := range append([][2]string{{"rendezvous", token}}, stamps...) {
		http.SetCookie(w, &http.Cookie{
			Name: pair[0], Value: pair[1], MaxAge: tokenLifetimeS, Path: "/",
			HttpOnly: true, SameSite: http.SameSiteLaxMode, Secure: r.TLS != nil,
		})
	}
}

// responseWriter adds our headers at the last moment. Streams and websockets keep working.
type responseWriter struct {
	http.ResponseWriter
	addHeaders func()
}

func (w *responseWriter) WriteHeader(status int) {
	if status >= http.StatusOK {
		w.addHeaders()
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *responseWriter) Write(data []byte) (int, error) {
	w.addHeaders()
	return w.ResponseWriter.Write(data)
}

func (w *responseWriter) Flush() {
	w.addHeaders()
	http.NewResponseController(w.ResponseWriter).Flush()
}

func (w *responseWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

func (w *responseWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// PostgreSQL

func lookFor(ctx context.Context, tx *sql.Tx, ids []string) (bool, error) {
	// A logical replica that is still copying its tables may have a marker without the data.
	var isCopying bool
	query := "SELECT EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r')"
	if err := tx.QueryRowContext(ctx, query).Scan(&isCopying); err != nil || isCopying {
		return false, err
	}
	rows, err := markersAndNotes(ctx, tx, ids)
	return !slices.ContainsFunc(ids, func(id string) bool { return !proves(rows, id) }), err
}

func markersAndNotes(ctx context.Context, db Querier, ids []string) ([]string, error) {
	var rows string
	err := db.QueryRowContext(ctx, `
		SELECT coalesce(string_agg(branch_id, ','), '') FROM rendezvous_branches
		WHERE branch_id = ANY(string_to_array($1, ',')) OR (branch_id > '=' AND branch_id < '>')`,
		strings.Join(ids, ",")).Scan(&rows)
	return split(rows), err
}

// insertMarker writes a marker. It replaces the earlier ones that its server has already.
func insertMarker(ctx context.Context, conn *sql.Conn, service string, req *request) error {
	req.Lock()
	earlier := req.idsOf(service)
	req.Unlock()
	rows, err := markersAndNotes(ctx, conn, earlier)
	if err != nil {
		return err
	}
	var server, database string
	var nowMs int64
	err = conn.QueryRowContext(ctx, `
		SELECT system_identifier::text, current_database()::text,
			(extract(epoch FROM clock_timestamp()) * 1000)::bigint FROM pg_control_system()`,
	).Scan(&server, &database, &nowMs)
	if err != nil {
		return err
	}
	id := prefixOf(service) + ulid(max(nowMs, horizonMs(rows)+1))
	_, err = conn.ExecContext(ctx, "INSERT INTO rendezvous_branches (branch_id) VALUES ($1)", id)
	if err != nil {
		return err
	}
	origin := originOf(server, database, rows)
	req.Lock()
	defer req.Unlock()
	req.markers[id], req.hasWritten = origin, true
	req.unacknowledged = union(req.unacknowledged, id)
	for _, one := range earlier {
		if cmp.Or(req.markers[one], req.earlier[one]) == origin && proves(rows, one) {
			req.drop(one)
		}
	}
	return nil
}

// tidy raises the horizon, and deletes the markers behind it.
func tidy(db *sql.DB) error {
	ctx, cancel := context.WithTimeout(context.Background(), tidyEveryS*time.Second)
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

// Markers

const digits = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"

var (
	timedID  = regexp.MustCompile(`-[0-7][0-9A-HJKMNP-TV-Z]{25}$`)
	validID  = regexp.MustCompile(`^[\w.:/@-]{1,128}$`)
	notForID = regexp.MustCompile(`[^\w.:/@-]`)
)

func digitsOf(timeMs int64) (text string) {
	for shift := 45; shift >= 0; shift -= 5 {
		text += string(digits[timeMs>>shift&31])
	}
	return text
}

func timeOf(text string) (timeMs int64) {
	for _, digit := range text {
		timeMs = timeMs*32 + int64(strings.IndexRune(digits, digit))
	}
	return timeMs
}

func ulid(timeMs int64) string {
	random := make([]byte, 16)
	rand.Read(random)
	for i, value := range random {
		random[i] = digits[value%32]
	}
	return digitsOf(timeMs) + string(random)
}

func prefixOf(service string) string {
	return fmt.Sprintf("%.101s-", notForID.ReplaceAllString(service, "_"))
}

func horizonMs(rows []string) int64 {
	latest := int64(-1)
	for _, row := range rows {
		if text, ok := strings.CutPrefix(row, "=horizon:"); ok {
			latest = max(latest, timeOf(text))
		}
	}
	return latest
}

// proves returns whether a server with these markers and notes has a write.
func proves(rows []string, id string) bool {
	end := timedID.FindString(id)
	return slices.Contains(rows, id) || (end != "" && timeOf(end[1:11]) <= horizonMs(rows))
}

func originOf(server, database string, rows []string) string {
	stored := ""
	for _, row := range slices.Sorted(slices.Values(rows)) {
		if stored == "" && strings.HasPrefix(row, "=origin:") {
			stored = row[max(len(row)-10, len("=origin:")):]
		}
	}
	short := func(name string) uint32 { return crc32.ChecksumIEEE([]byte(name)) }
	return fmt.Sprintf("p.%08x.%08x.%s", short(server), short(database), stored)
}

// The context of the format. It is called state here, because Go has a context of its own.

const (
	lost   = "a-context-of-this-request-was-lost"
	noRoom = "more-registrations-in-flight-than-a-context-can-carry"
)

var (
	validText     = regexp.MustCompile(`^1;[ -~]*$`)
	validCluster  = regexp.MustCompile(`^([0-9a-f]{16})?$`)
	baggageMember = regexp.MustCompile(`(?:^|,)\s*rendezvous\s*=\s*([^,;\s]+)`)
)

type state struct {
	id               string            // r
	revision         uint64            // v
	cluster          string            // c
	unacknowledged   []string          // q
	markers, earlier map[string]string // m and e: the origin of each id
	unnamed          []string          // u
	replaced         []string          // x
	mayBeOpen        bool              // whether o is present
	open             []string          // o
	claims           []string          // d
	others           []string          // fields that are only passed on, each as name=value
}

func newState(id string) state {
	return state{id: id, markers: map[string]string{}, earlier: map[string]string{}}
}

// parse returns false for a damaged text.
func parse(text string) (c state, ok bool) {
	if len(text) > 2048 || !validText.MatchString(text) {
		return c, false
	}
	c, fields := newState(""), map[string]string{}
	for _, pair := range strings.Split(text, ";")[1:] {
		name, value, isPair := strings.Cut(pair, "=")
		if _, isRepeated := fields[name]; isRepeated || !isPair {
			return c, false
		}
		fields[name] = value
		if len(name) != 1 || !strings.Contains("rvcqmuexodh", name) { // h holds only for this text
			c.others = append(c.others, pair)
		}
	}
	c.id, c.cluster = unescape(fields["r"]), fields["c"]
	for _, id := range split(fields["q"]) {
		if id != "" {
			c.unacknowledged = append(c.unacknowledged, unescape(id))
		}
	}
	var err error
	if revision, isSet := fields["v"]; isSet {
		c.revision, err = strconv.ParseUint(revision, 10, 63)
	}
	hasValidIDs := areIDs(c.id) && areIDs(c.unacknowledged...) && len(c.unacknowledged) <= 16
	if err != nil || !hasValidIDs || !validCluster.MatchString(c.cluster) {
		return c, false
	}

	_, hasLineage := fields["m"]
	if (hasLineage && !c.parseLineage(fields)) || (!hasLineage && c.revision > 1) {
		c.unnamed = union(c.unnamed, "*")
	}
	for _, id := range c.unacknowledged {
		_, isMarker := c.markers[id]
		isPlaceholder := id == noRoom || strings.HasPrefix(id, "rendezvous-summary")
		switch {
		case isMarker || (isPlaceholder && hasLineage):
		case timedID.MatchString(id) && !isPlaceholder:
			c.unnamed = union(c.unnamed, id[:len(id)-26])
		default:
			c.unnamed = union(c.unnamed, "*")
		}
	}
	return c, true
}

func (c *state) parseLineage(fields map[string]string) bool {
	ok := areIDs(split(fields["x"])...) && areIDs(split(fields["o"])...)
	for _, one := range split(fields["d"]) {
		ok = ok && (areIDs(strings.TrimPrefix(one, "!")) || one == "*")
	}
	for _, one := range split(fields["u"]) {
		ok = ok && (areIDs(one) || one == "*" || one == "+" || one == "?")
	}
	list := func(text string) map[string]string {
		markers := map[string]string{}
		for _, group := range split(text) {
			origin, ids, _ := strings.Cut(group, "!")
			for _, id := range strings.Split(ids, "!") {
				markers[id], ok = origin, ok && areIDs(id)
			}
		}
		return markers
	}
	if markers, earlier := list(fields["m"]), list(fields["e"]); ok {
		c.markers, c.earlier, c.unnamed = markers, earlier, union(nil, split(fields["u"])...)
		_, c.mayBeOpen = fields["o"]
		c.open, c.claims = split(fields["o"]), split(fields["d"])
		c.drop(split(fields["x"])...)
	}
	return ok
}

func (c state) encode() string {
	list := func(markers map[string]string) string {
		groups := map[string]string{}
		for _, id := range slices.Sorted(maps.Keys(markers)) {
			origin := markers[id]
			groups[origin] = cmp.Or(groups[origin], origin) + "!" + id
		}
		return strings.Join(slices.Sorted(maps.Values(groups)), ",")
	}
	field := func(name string, values ...string) string {
		if value := strings.Join(values, ","); value != "" {
			return ";" + name + "=" + value
		}
		return ""
	}
	branches := c.unacknowledged
	if len(branches) > 16 && slices.Contains(branches, lost) {
		branches = []string{lost}
	} else if len(branches) > 16 {
		branches = []string{noRoom}
	}
	text := strings.Join(append([]string{"1", "r=" + c.id, "m=" + list(c.markers)}, c.others...), ";")
	if c.revision > 0 {
		text += fmt.Sprintf(";v=%d", c.revision)
	}
	text += field("c", c.cluster) + field("q", branches...) + field("u", c.unnamed...)
	if c.mayBeOpen {
		text += ";o=" + strings.Join(c.open, ",")
	}
	earlier, anyClaim := field("e", list(c.earlier)), ""
	if len(c.claims) > 0 {
		anyClaim = ";d=*"
	}
	all := earlier + field("x", c.replaced...) + field("d", c.claims...)
	for _, optional := range []string{all, earlier + anyClaim, anyClaim} {
		if len(text+optional) <= 2048 {
			return text + optional
		}
	}
	// Leaving a marker out would hide a write, so the text says that the writes are unknown.
	return "1;r=" + c.id + ";q=" + lost + ";m=;u=*"
}

// unverified returns what remains of a context that a visitor may have invented.
func (c state) unverified() state {
	claims := slices.Concat(c.claims, without(c.unnamed, "?", "+"))
	if slices.Contains(c.unnamed, "+") || c.isCut() {
		claims = append(claims, "*")
	}
	ids := slices.AppendSeq(slices.Collect(maps.Keys(c.markers)), maps.Keys(c.earlier))
	claims = append(claims, without(ids, c.unacknowledged...)...)
	for _, id := range c.unacknowledged {
		claims = append(claims, "!"+id)
	}
	kept := newState(c.id)
	kept.claims = union(nil, claims...)
	for _, field := range c.others {
		if strings.HasPrefix(field, "z=") {
			kept.others = append(kept.others, field)
		}
	}
	return kept
}

// response returns the header for a caller that has sent the branches in known.
func (c state) response(known []string) string {
	c.unacknowledged, c.earlier, c.claims = without(c.unacknowledged, known...), nil, nil
	c.others = slices.DeleteFunc(slices.Clone(c.others), cutField.MatchString)
	return c.encode()
}

// learn merges the header of a response.
func (c *state) learn(text string) {
	answer, ok := parse(text)
	if ok && answer.id != c.id {
		return
	}
	if !ok || (answer.cluster != "" && c.cluster != "" && answer.cluster != c.cluster) {
		c.lose()
		return
	}
	c.cluster, c.revision = cmp.Or(c.cluster, answer.cluster), max(c.revision, answer.revision)
	if answer.revision == 0 && len(answer.unacknowledged) == 0 {
		c.revision, c.unnamed = 0, union(c.unnamed, "?")
	}
	c.unacknowledged = union(c.unacknowledged, answer.unacknowledged...)
	c.unnamed = union(c.unnamed, answer.unnamed...)
	maps.Copy(c.markers, answer.markers)
	c.mayBeOpen = c.mayBeOpen || answer.mayBeOpen // its transactions wait for no call of this service
	c.drop(answer.replaced...)
}

// lose notes that the request has writes which the context cannot name.
func (c *state) lose() {
	c.unacknowledged, c.unnamed = union(c.unacknowledged, lost), union(c.unnamed, "*")
}

func (c *state) drop(ids ...string) {
	for _, id := range ids {
		if _, isMarker := c.markers[id]; isMarker {
			c.unacknowledged = without(c.unacknowledged, id)
		}
		delete(c.markers, id)
		delete(c.earlier, id)
	}
	c.replaced = union(c.replaced, ids...)
	c.replaced = c.replaced[max(len(c.replaced)-16, 0):]
}

func (c state) idsOf(service string) (ids []string) {
	prefix := prefixOf(service)
	for _, markers := range []map[string]string{c.earlier, c.markers} {
		for id := range markers {
			if id[:strings.LastIndex(id, "-")+1] == prefix {
				ids = union(ids, id)
			}
		}
	}
	return ids
}

// claimedIDsOf returns the claimed markers of a service, and false if claims or a cookie omit ids.
func (c state) claimedIDsOf(service string) (ids []string, hasAll bool) {
	prefix := prefixOf(service)
	for _, claim := range c.claims {
		if claim == "*" || claim == prefix {
			return nil, false
		}
		if id := strings.TrimPrefix(claim, "!"); id[:strings.LastIndex(id, "-")+1] == prefix {
			ids = append(ids, id)
		}
	}
	return ids, !c.isCut()
}

func (c state) isCut() bool {
	return len(c.claims) == 0 && slices.ContainsFunc(c.others, cutField.MatchString)
}

// isComplete returns whether the markers stand for all writes of a service.
func (c state) isComplete(service string) bool {
	return len(without(c.unnamed, "*", "+", prefixOf(service))) == len(c.unnamed)
}

// signContext adds the signature that tells a service's call from a visitor's, if it can.
func signContext(secret, text string) string {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write([]byte("rendezvous-context-1:" + text))
	if signed := fmt.Sprintf("%s;h=%x", text, mac.Sum(nil)[:16]); secret != "" && len(signed) <= 2048 {
		return signed
	}
	return text
}

func isSigned(secret, text string) bool {
	end := strings.LastIndex(text, ";h=")
	return end >= 0 && hmac.Equal([]byte(text), []byte(signContext(secret, text[:end])))
}

func fromBaggage(baggage string) string {
	if member := baggageMember.FindStringSubmatch(baggage); member != nil {
		return unescape(member[1])
	}
	return ""
}

func unescape(text string) string {
	if plain, err := url.PathUnescape(text); err == nil {
		return plain
	}
	return text
}

func areIDs(ids ...string) bool {
	return !slices.ContainsFunc(ids, func(id string) bool { return !validID.MatchString(id) })
}

func split(text string) []string {
	if text == "" {
		return nil
	}
	return strings.Split(text, ",")
}

func union(list []string, more ...string) []string {
	for _, one := range more {
		if !slices.Contains(list, one) {
			list = append(list, one)
		}
	}
	return list
}

func without(list []string, unwanted ...string) []string {
	isUnwanted := func(one string) bool { return slices.Contains(unwanted, one) }
	return slices.DeleteFunc(slices.Clone(list), isUnwanted)
}

// The cookie and the token

type tokenLine struct {
	text string
	state
}

func signature(secret, payload string) string {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write([]byte("rendezvous-cookie-1:" + payload))
	return fmt.Sprintf("%x", mac.Sum(nil))
}

func signToken(secret string, lines []string) string {
	payload := base64.RawURLEncoding.EncodeToString([]byte(strings.Join(lines, "\n")))
	return payload + "." + signature(secret, payload)
}

// readToken returns the lines that have not expired. A damaged or foreign value has none.
func readToken(secret, value string, now time.Time) (lines []tokenLine) {
	if len(value) > 4096 {
		return nil
	}
	payload, given, _ := strings.Cut(value, ".")
	if !hmac.Equal([]byte(given), []byte(signature(secret, payload))) {
		return nil
	}
	plain, _ := base64.RawURLEncoding.DecodeString(payload)
	for _, text := range strings.Split(string(plain), "\n") {
		expires, rest, _ := strings.Cut(text, " ")
		expiresS, _ := strconv.ParseInt(expires, 10, 64)
		if c, ok := parse(strings.TrimSuffix(rest, ";s=1")); ok && expiresS > now.Unix() {
			lines = append(lines, tokenLine{text, c})
		}
	}
	return lines
}

// Stamps, which show that a response has overwritten the cookie of a parallel one

var (
	stampCookie = regexp.MustCompile(`rendezvous-[a-p]=([0-9a-f]{6})`)
	listCookie  = regexp.MustCompile(
		`rendezvous-seen=((\d{1,12})\.(\d{1,12})\.([0-9a-f-]{0,128}))\.([0-9a-f]{16})`)
	cutField = regexp.MustCompile(`^b=.*\+`)
)

func cookiesOf(r *http.Request) string { return strings.Join(r.Header.Values("Cookie"), ";") }

func signList(secret, text string) string {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write([]byte("rendezvous-seen-1:" + text))
	return fmt.Sprintf("%x", mac.Sum(nil)[:8])
}

// lostUntilS returns when the writes expire that the cookie lacks. 0: it has all.
func lostUntilS(secret, cookies string) int64 {
	list := listCookie.FindStringSubmatch(cookies)
	if list == nil {
		return 0
	}
	text, expires, until, seen, given := list[1], list[2], list[3], list[4], list[5]
	for _, stamp := range stampCookie.FindAllStringSubmatch(cookies, -1) {
		if !strings.Contains(seen, stamp[1]) {
			until = expires
		}
	}
	lossEndS, _ := strconv.ParseInt(until, 10, 64)
	if lossEndS <= time.Now().Unix() || !hmac.Equal([]byte(given), []byte(signList(secret, text))) {
		return 0
	}
	return lossEndS
}

// newStamps returns the names and values of the cookies that go with a response.
func newStamps(secret, cookies string, expiresS int64) [][2]string {
	seen := []string{fmt.Sprintf("%06x", mathrand.N(1<<24))}
	for _, stamp := range stampCookie.FindAllStringSubmatch(cookies, 16) {
		seen = union(seen, stamp[1])
	}
	text := fmt.Sprintf("%d.%d.%s", expiresS, lostUntilS(secret, cookies), strings.Join(seen, "-"))
	pairs := [][2]string{{"rendezvous-seen", text + "." + signList(secret, text)}}
	for _, letter := range mathrand.Perm(16)[:4] {
		pairs = append(pairs, [2]string{fmt.Sprintf("rendezvous-%c", 'a'+letter), seen[0]})
	}
	return pairs
}
