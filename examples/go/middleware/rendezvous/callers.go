// This file tells browsers from API clients, and API clients from each other.

package rendezvous

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
)

var (
	namesKey        = regexp.MustCompile(`key|token`)
	changesWithCall = regexp.MustCompile(`idempoten|[cx]srf|websocket|rendezvous|continuation|page`)
	address         = regexp.MustCompile(`\d+\.\d+\.\d+\.\d+|[0-9a-f]*:[0-9a-f:]*:[0-9a-f]*`)
)

func mayWrite(method string) bool {
	return method != http.MethodGet && method != http.MethodHead && method != http.MethodOptions
}

// isBrowser returns whether a browser has made a request, and would have added the site's cookies.
func isBrowser(h http.Header) bool {
	switch site := h.Get("sec-fetch-site"); {
	case site == "":
		return h.Get("upgrade-insecure-requests") != ""
	case h.Get("sec-fetch-dest") == "document", site == "none" && h.Get("sec-fetch-mode") != "cors":
		return true
	case site == "same-origin" && h.Get("authorization") == "" && h.Get("x-api-key") == "":
		return true
	default:
		return site != "cross-site" && h.Get("cookie") != ""
	}
}

// callerKey returns the key under which an API client's writes leave records.
func callerKey(secret string, h http.Header, peer string) string {
	if secret == "" { // a plain hash could reveal a password
		return strings.Repeat("0", 16)
	}
	text := []rune("rendezvous-caller-1:")
	for _, one := range []byte(cmp.Or(h.Get("authorization"), credentialsIn(h), firstAddress(h, peer))) {
		text = append(text, rune(one)) // headers are Latin-1
	}
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write([]byte(string(text)))
	return fmt.Sprintf("%x", mac.Sum(nil)[:8])
}

func credentialsIn(h http.Header) string {
	var names, values []string
	for name := range h {
		if name = strings.ToLower(name); namesKey.MatchString(name) && !changesWithCall.MatchString(name) {
			names = append(names, name)
		}
	}
	for _, name := range slices.Sorted(slices.Values(names)) {
		values = append(values, h.Get(name))
	}
	if len(names) == 0 {
		for _, one := range strings.Split(strings.Join(h.Values("cookie"), ";"), ";") {
			if one = strings.TrimSpace(one); one != "" && !strings.HasPrefix(one, "rendezvous") {
				values = append(values, one)
			}
		}
		slices.Sort(values)
	}
	return strings.Join(values, "\n")
}

func firstAddress(h http.Header, peer string) string {
	for _, text := range []string{h.Get("forwarded"), h.Get("x-forwarded-for"), h.Get("x-real-ip"), peer} {
		if found := address.FindString(strings.ToLower(text[:min(len(text), 128)])); found != "" {
			return found
		}
	}
	return ""
}
