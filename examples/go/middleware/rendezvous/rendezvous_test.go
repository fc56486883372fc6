// These tests check the middleware against the test vectors of the format, and its headers.
package rendezvous

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"time"
)

// described is a context as the vectors describe it.
type described struct {
	R, V, C, O, K, G, W, Z string
	Q, U, X, D, B          []string
	M, E                   map[string]string
}

type vector struct {
	Name, Text, Response, Service, ID, Digits       string
	Server, Database, Origin, Header, Secret, Value string
	Verdict, Address, Key                           string
	Headers                                         map[string]string
	Copy, Browser, Firm                             bool
	IDs, Rows, Lines                                []string
	Complete, Proven                                bool
	Ms, Now                                         int64
	Context                                         *described
}

func sorted(list []string) []string { return slices.Sorted(slices.Values(list)) }

func describe(c state, ok bool) *described {
	if !ok {
		return nil
	}
	origins := func(markers map[string]string) map[string]string {
		plain := map[string]string{}
		for id, origin := range markers {
			plain[id] = unescape(origin)
		}
		return plain
	}
	d := described{R: c.id, C: c.cluster, M: origins(c.markers), E: origins(c.earlier)}
	d.Q, d.U, d.X = sorted(c.unacknowledged), sorted(c.unnamed), sorted(c.replaced)
	d.D, d.B, d.W = sorted(c.claims), sorted(c.requests), c.caller
	if c.needsCheckpoint {
		d.K, d.G = "1", strings.TrimPrefix(fmt.Sprint(c.priority), "3")
	}
	for _, field := range c.others {
		if zone, ok := strings.CutPrefix(field, "z="); ok {
			d.Z = unescape(zone)
		}
	}
	if c.mayBeOpen {
		d.O = "[" + strings.Join(sorted(c.open), ",") + "]"
	}
	if c.revision > 0 {
		d.V = fmt.Sprint(c.revision)
	}
	return &d
}

func TestVectors(t *testing.T) {
	var vectors map[string][]vector
	file, err := os.Open("../../../../docs/format-vectors.json")
	if err == nil {
		defer file.Close()
		decoder := json.NewDecoder(file)
		decoder.DisallowUnknownFields() // a new field must not pass unread
		err = decoder.Decode(&vectors)
	}
	if err != nil || len(vectors) == 0 {
		t.Fatal("no vectors:", err)
	}
	for kind, list := range vectors {
		for _, v := range list {
			t.Run(kind+"/"+v.Name, func(t *testing.T) { check(t, kind, v) })
		}
	}
}

func check(t *testing.T, kind string, v vector) {
	equal := func(got, want any) {
		t.Helper()
		if fmt.Sprintf("%+v", got) != fmt.Sprintf("%+v", want) {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
	c, ok := parse(v.Text)
	switch kind {
	case "contexts":
		equal(describe(c, ok), v.Context)
		if ok {
			equal(describe(parse(c.encode())), v.Context)
		}
	case "responses":
		c.learn(v.Response)
		equal(describe(c, ok), v.Context)
	case "unverified":
		passedOn := c.unverified().encode()
		equal(describe(parse(passedOn)), v.Context)
		equal(strings.Contains(passedOn, ";b="), false)
	case "signatures":
		equal(signContext(v.Secret, v.Text), v.Value)
		equal(isSigned(v.Secret, v.Value), true)
		equal(isSigned(v.Secret, v.Text) || isSigned(v.Secret, "1;r=x"+v.Value[4:]), false)
	case "reads":
		equal(sorted(c.idsOf(v.Service, nil)), v.IDs)
		equal(c.isComplete(v.Service), v.Complete)
	case "evidence":
		equal(proves(v.Rows, v.ID), v.Proven)
	case "times":
		equal(digitsOf(v.Ms), v.Digits)
	case "origins":
		equal(originOf(v.Server, v.Database, v.Rows), v.Origin)
	case "baggage":
		equal(fromBaggage(v.Header), v.Text)
	case "identities":
		equal(verdictOn(v.Origin, &identity{v.Server, v.Database, v.Rows, v.Copy}), v.Verdict)
	case "callers":
		h := http.Header{}
		for name, value := range v.Headers {
			var latin1 []byte
			for _, letter := range value {
				latin1 = append(latin1, byte(letter))
			}
			h.Set(name, string(latin1))
		}
		equal(callerKey(v.Secret, h, v.Address+":4711"), v.Key)
		equal(isBrowser(h), v.Browser)
	case "tokens":
		c = newState("r9")
		for _, line := range readToken(v.Secret, v.Value, time.Unix(v.Now, 0)) {
			c.follow(line.state)
		}
		equal(c.priority == firm, v.Firm)
		texts := func(nowS int64) (texts []string) {
			for _, line := range readToken(v.Secret, v.Value, time.Unix(nowS, 0)) {
				texts = append(texts, line.text)
			}
			return texts
		}
		equal(texts(v.Now), v.Lines)
		if len(v.Lines) > 0 {
			equal(signToken(v.Secret, texts(0)), v.Value)
		}
	default:
		t.Error("unknown kind of vector")
	}
}

func TestAContextThatHasNoRoomForItsMarkersSaysSo(t *testing.T) {
	c := newState("r1")
	for count := 1; count <= 100; count++ {
		id := fmt.Sprintf("shop-%026d", count)
		c.markers[id], c.unacknowledged = "p...", append(c.unacknowledged, id)
		received, ok := parse(c.encode())
		isComplete := received.isComplete("shop")
		if !ok || isComplete != (len(received.markers) == count) || (count <= 40 && !isComplete) {
			t.Fatal(count, c.encode())
		}
	}
}

func TestAContextThatHasNoRoomForTheMarkersOfACookieSaysSo(t *testing.T) {
	c := newState("r1")
	for count := range 100 {
		c.earlier[fmt.Sprintf("shop-%026d", count)] = "p..."
	}
	if text := c.encode(); text != "1;r=r1;m=;b=+;k=1" {
		t.Fatal(text)
	}
}

func TestATokenThatDropsARequestSaysSo(t *testing.T) {
	store := Store{Service: "shop", Primary: new(sql.DB), Replica: new(sql.DB)}
	store.Secret = strings.Repeat("s", 16)
	handler := store.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		Learn(r.Context(), nil) // a call without an answer may have written
	}))
	for count, token := 1, ""; count <= 10; count++ {
		call, response := httptest.NewRequest("POST", "/", nil), httptest.NewRecorder()
		call.Header.Set(tokenHeader, token)
		handler.ServeHTTP(response, call)
		token = response.Header().Get(tokenHeader)
		lines := readToken(store.Secret, token, time.Now())
		if strings.HasSuffix(lines[len(lines)-1].text, " cut") != (count > 8) {
			t.Fatal(count, lines)
		}
	}
}

func TestHeadersFitIntoTheBufferOfNginx(t *testing.T) {
	store := Store{Service: "shop", Primary: new(sql.DB), Replica: new(sql.DB)}
	store.Secret, store.Count = strings.Repeat("s", 16), func(string, error) {}
	for _, own := range []int{0, 1800, 3000, 3850} {
		handler := store.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			Learn(r.Context(), http.Header{"Rendezvous-Context": {"damaged"}}) // counts as a write
			w.Header().Set("Set-Cookie", "own="+strings.Repeat("x", own))
		}))
		token := ""
		for range 10 {
			call, response := httptest.NewRequest("POST", "/", nil), httptest.NewRecorder()
			call.Header.Set(tokenHeader, token)
			handler.ServeHTTP(response, call)
			var text strings.Builder
			response.Header().Write(&text)
			token = response.Header().Get(tokenHeader)
			if text.Len() > 3900 || (token == "") != (own == 3850) {
				t.Fatalf("%d bytes became %d, with the token %q", own, text.Len(), token)
			}
		}
	}
}
