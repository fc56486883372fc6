// This file puts the context, the cookie and the token into a response, and reads the last two.

package rendezvous

import (
	"bufio"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	tokenLifetimeS   = 60
	tokensMax        = 64   // of one call
	proxyBufferBytes = 4096 // nginx answers 502 if the headers of a response have more
	reservedBytes    = 384  // for the server's headers, and the names and attributes of ours
	stampsBytes      = 600  // the five headers with the stamps of a response
)

// readTokens takes over the user's earlier requests. It returns whether the call has a valid token.
func (s *Store) readTokens(r *http.Request, req *request) (hasToken bool) {
	values := split(strings.Join(r.Header.Values(tokenHeader), ","))
	if len(values) > tokensMax {
		values = values[len(values)-tokensMax:]
		s.count("no_room", nil)
		req.cut()
	}
	for _, value := range values {
		value = strings.TrimSpace(value)
		hasToken = hasToken || len(readToken(s.Secret, value, time.Time{})) > 0
		req.lines = append(req.lines, readToken(s.Secret, value, time.Now())...)
	}
	if cookie, err := r.Cookie("rendezvous"); err == nil {
		req.lines = append(req.lines, readToken(s.Secret, cookie.Value, time.Now())...)
	}
	for _, line := range req.lines {
		req.follow(line.state)
	}
	if lostUntilS(s.Secret, cookiesOf(r)) > 0 {
		req.cut()
	}
	return hasToken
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
	expiresS := time.Now().Unix() + 1 + tokenLifetimeS
	own := fmt.Sprintf("%d %s", expiresS, req.line(req.news))
	if !req.hasLeft {
		own += ";s=1"
	}
	lines, writesUntilS, cutUntilS := []string{own}, map[string]int64{}, int64(0)
	for _, line := range req.lines {
		hasWrites := line.lacksWrites()
		for id := range line.markers {
			_, isNeeded := req.earlier[id]
			hasWrites = hasWrites || isNeeded
		}
		if line.isCut() {
			cutUntilS = max(cutUntilS, line.expiresS)
		} else if hasWrites {
			lines, writesUntilS[line.text] = union(lines, line.text), line.expiresS
		} else if !strings.HasSuffix(line.text, ";s=1") {
			lines = union(lines, line.text)
		}
	}
	dropOldest := func() {
		lines, cutUntilS = lines[:len(lines)-1], max(cutUntilS, writesUntilS[lines[len(lines)-1]])
	}
	signed := func() string {
		if cutUntilS == 0 {
			return signToken(s.Secret, lines)
		}
		return signToken(s.Secret, append(slices.Clip(lines), fmt.Sprintf("%d cut", cutUntilS)))
	}
	for len(lines) > 8 || len(strings.Join(lines, "\n")) > 2100 {
		dropOldest()
	}
	room, token := roomIn(w.Header()), signed()
	var stamps [][2]string
	if len(token)+stampsBytes <= room {
		room, stamps = room-stampsBytes, newStamps(s.Secret, cookiesOf(r), expiresS)
	} else {
		s.count("no_room", nil)
	}
	for ; len(token) > room; token = signed() {
		if len(lines) > 1 {
			dropOldest()
		} else if lines[0] == own {
			lines[0] = fmt.Sprintf("%d 1;r=%s;m=;k=1", expiresS, req.id)
		} else {
			return
		}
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
	w.addHeaders()
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

func (w *responseWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

type tokenLine struct {
	text     string
	expiresS int64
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
		if rest == "cut" {
			rest = "1;r=cut;m=;b=+"
		}
		if c, ok := parse(strings.TrimSuffix(rest, ";s=1")); ok && expiresS > now.Unix() {
			lines = append(lines, tokenLine{text, expiresS, c})
		}
	}
	return lines
}

// Stamps, which show that a response has overwritten the cookie of a parallel one

var (
	stampCookie = regexp.MustCompile(`rendezvous-[a-p]=([0-9a-f]{6})`)
	listCookie  = regexp.MustCompile(
		`rendezvous-seen=((\d{1,12})\.(\d{1,12})\.([0-9a-f-]{0,128}))\.([0-9a-f]{16})`)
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
