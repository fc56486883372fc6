// This file reads and writes the context header. Its type is called state, because Go uses context.

package rendezvous

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

const (
	lost   = "a-context-of-this-request-was-lost"
	noRoom = "more-registrations-in-flight-than-a-context-can-carry"
)

var (
	validText     = regexp.MustCompile(`^1;[ -~]*$`)
	validKey      = regexp.MustCompile(`^([0-9a-f]{16})?$`)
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
	requests         []string          // b
	needsCheckpoint  bool              // whether k is present
	priority         priority          // g
	isForOthers      bool              // whether that checkpoint stands only for other users' writes
	caller           string            // w
	others           []string          // fields that are only passed on, each as name=value
}

// news says what a request has done or heard since it arrived.
type news struct {
	hasWrites  bool
	hasUnknown bool // it has caused writes that its context does not name
	isFirm     bool // it has seen data that its caller's checkpoint may not cover
}

var unknownWrites = news{true, true, true}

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
		if len(name) != 1 || !strings.Contains("rvcqmuexodbkgwh", name) { // h holds only for this text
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
	zone := unescape(fields["z"])
	hasValidZone := len(zone) <= 128 && !strings.ContainsFunc(zone, unicode.IsControl)
	if err != nil || !hasValidIDs || !hasValidZone || !validKey.MatchString(c.cluster) {
		return c, false
	}

	_, hasLineage := fields["m"]
	isDamaged := hasLineage && !c.parseLineage(fields)
	if isDamaged || (!hasLineage && c.revision > 1) {
		c.unnamed = union(c.unnamed, "*")
	}
	hasGap := slices.Contains(c.unnamed, "+") || slices.Contains(c.unnamed, "?")
	if isDamaged || hasGap || c.isCut() || slices.Contains(c.unacknowledged, lost) {
		c.raise(firm)
		c.isForOthers = false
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
	for _, one := range without(split(fields["b"]), "+", "?") {
		ok = ok && areIDs(strings.Split(one, "!")...)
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
		if c.requests = split(fields["b"]); len(c.claims) > 0 {
			c.requests = without(c.requests, "+")
		}
		if validKey.MatchString(fields["w"]) {
			c.caller = fields["w"]
		}
		if _, isSet := fields["k"]; isSet {
			c.raise(firm)
			if g := slices.Index([]string{"0", "1", "2", "3"}, fields["g"]); g >= 0 {
				c.priority, c.isForOthers = priority(g), true
			}
		}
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
	text += field("w", c.caller)
	need := ""
	if c.needsCheckpoint {
		need = ";k=1" // not m: the markers may have changed
		if c.priority != firm || c.isForOthers {
			need += fmt.Sprintf(";g=%d", c.priority)
		}
	}
	earlier, anyClaim, sign := field("e", list(c.earlier))+need, "", ""
	if len(c.claims) > 0 {
		anyClaim = ";d=*"
	}
	if c.isCut() {
		sign = ";b=+"
	} else if len(c.requests) > 0 {
		sign = ";b=?"
	}
	all := earlier + field("x", c.replaced...) + field("d", c.claims...) + field("b", c.requests...)
	for _, optional := range []string{all, earlier + anyClaim + sign, anyClaim + ";b=+;k=1"} {
		if len(text+optional) <= 2048 {
			return text + optional
		}
	}
	// Leaving a marker out would hide a write, so the text says that the writes are unknown.
	return "1;r=" + c.id + ";q=" + lost + ";m=;u=*;k=1" + field("w", c.caller)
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
	kept.raise(reading)
	for _, field := range c.others {
		if strings.HasPrefix(field, "z=") {
			kept.others = append(kept.others, field)
		}
	}
	return kept
}

// response returns the header for a caller that has sent the branches in known.
func (c state) response(known []string, n news) string {
	c = c.own(n.hasUnknown || n.isFirm)
	c.unacknowledged, c.claims, c.isForOthers = without(c.unacknowledged, known...), nil, !n.hasUnknown
	return c.encode()
}

// line returns the text for the cookie.
func (c state) line(n news) string {
	c = c.own(n.hasUnknown)
	c.replaced, c.others, c.isForOthers = nil, nil, false
	return c.encode()
}

func (c state) own(needsCheckpoint bool) state {
	c.earlier, c.requests, c.caller = nil, nil, ""
	c.needsCheckpoint, c.priority = needsCheckpoint, firm
	return c
}

// learn merges the header of a response.
func (c *state) learn(text string) news {
	answer, ok := parse(text)
	if ok && answer.id != c.id {
		return news{}
	}
	if !ok || (answer.cluster != "" && c.cluster != "" && answer.cluster != c.cluster) {
		c.lose()
		return unknownWrites
	}
	markerCount := len(c.markers)
	if answer.needsCheckpoint {
		c.raise(answer.priority)
	}
	c.cluster, c.revision = cmp.Or(c.cluster, answer.cluster), max(c.revision, answer.revision)
	if answer.revision == 0 && len(answer.unacknowledged) == 0 {
		c.revision, c.unnamed = 0, union(c.unnamed, "?")
	}
	c.unacknowledged = union(c.unacknowledged, answer.unacknowledged...)
	c.unnamed = union(c.unnamed, answer.unnamed...)
	maps.Copy(c.markers, answer.markers)
	c.mayBeOpen = c.mayBeOpen || answer.mayBeOpen // its transactions wait for no call of this service
	hasWrites := !answer.isForOthers || len(c.markers) > markerCount || len(answer.unacknowledged) > 0
	c.drop(answer.replaced...)
	return news{hasWrites, answer.needsCheckpoint && !answer.isForOthers, answer.priority == firm}
}

// follow adds an earlier request of the user.
func (c *state) follow(line state) {
	maps.Copy(c.earlier, line.markers)
	c.mayBeOpen = c.mayBeOpen || line.mayBeOpen
	if line.isCut() {
		c.cut()
	}
	if line.lacksWrites() {
		c.raise(firm)
	}
}

// raise makes the request and its calls need a checkpoint, with at least this priority.
func (c *state) raise(p priority) {
	c.needsCheckpoint, c.priority, c.isForOthers = true, max(c.priority, p), false
}

// cut notes that the user's cookie lacks writes.
func (c *state) cut() {
	c.requests = []string{"+"}
	c.raise(firm)
}

// lose notes that the request has writes which the context cannot name.
func (c *state) lose() {
	c.unacknowledged, c.unnamed = union(c.unacknowledged, lost), union(c.unnamed, "*")
	c.raise(firm)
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

// idsOf returns the markers that a server needs. Its identity may be nil.
func (c state) idsOf(service string, own *identity) (ids []string) {
	for _, markers := range []map[string]string{c.earlier, c.markers} {
		for id, origin := range markers {
			if needs(service, own, id, origin) {
				ids = union(ids, id)
			}
		}
	}
	return ids
}

// hasOrigins returns whether the reader's identity could decide about a marker.
func (c state) hasOrigins() bool {
	origins := slices.AppendSeq(slices.Collect(maps.Values(c.markers)), maps.Values(c.earlier))
	return slices.ContainsFunc(origins, func(one string) bool { return strings.HasPrefix(one, "p.") })
}

func (c state) isCut() bool { return slices.Contains(c.requests, "+") }

// lacksWrites returns whether a cookie's line stands for more than its markers.
func (c state) lacksWrites() bool {
	return c.needsCheckpoint || len(c.unnamed) > 0 || len(c.claims) > 0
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
