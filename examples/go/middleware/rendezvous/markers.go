// This file has the ids of markers, their horizon and their origins.

package rendezvous

import (
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"regexp"
	"slices"
	"strings"
)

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
	return fmt.Sprintf("p.%s.%s.%s", checksum(server), checksum(database), stored)
}

func checksum(name string) string {
	if name == "" {
		return ""
	}
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(name)))
}

// identity describes the data of a server.
type identity struct {
	server, database string
	rows             []string // its notes
	isCopy           bool     // whether it may replicate a server with another name
}

// verdictOn returns what a server is that lacks an origin's marker: lagging, foreign or unknown.
func verdictOn(origin string, own *identity) string {
	parts := strings.Split(origin, ".")
	switch {
	case len(parts) != 4 || strings.Contains(origin, "/"):
		return "unknown"
	case parts[0] != "p":
		return "foreign"
	case own == nil:
		return "unknown"
	}
	server, stored := parts[1], parts[3]
	ours := strings.Split(originOf(own.server, own.database, own.rows), ".")
	isSameServer, isSameDatabase := server != "" && server == ours[1], parts[2] == ours[2]
	isStored := func(row string) bool {
		return stored != "" && strings.HasPrefix(row, "=origin:") && strings.HasSuffix(row, stored)
	}
	differs := !isSameDatabase || (server != "" && ours[1] != "") || (stored != "" && ours[3] != "")
	switch {
	case isSameServer && isSameDatabase:
		return "lagging"
	case isSameServer && !own.isCopy:
		return "foreign"
	case slices.ContainsFunc(own.rows, isStored):
		return "lagging"
	case differs && !own.isCopy:
		return "foreign"
	}
	return "unknown"
}

// needs returns whether a server needs a marker: one of its database, or one of its service.
func needs(service string, own *identity, id, origin string) bool {
	if verdictOn(unescape(origin), own) == "foreign" {
		return false
	}
	isNamed, parts := id[:strings.LastIndex(id, "-")+1] == prefixOf(service), strings.Split(origin, ".")
	if isNamed || own == nil || len(parts) != 4 {
		return isNamed
	}
	// One database can have several marker tables. Only their stored ids differ.
	verdict := verdictOn("p.."+parts[2]+"."+parts[3], own)
	return verdict == "lagging" || (verdict == "unknown" && parts[2] == checksum(own.database))
}
