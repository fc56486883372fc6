// A service that stores items in PostgreSQL and reads them from a replica. See README.md.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"expvar"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"time"

	_ "github.com/lib/pq"

	"rendezvous-raft/rendezvous"
)

const item = "SELECT id FROM items WHERE id = $1"

func main() {
	events := new(expvar.Map)
	store := &rendezvous.Store{
		Service: cmp.Or(os.Getenv("SERVICE"), "shop"),
		Primary: must(sql.Open("postgres", os.Getenv("PRIMARY_URL"))),
		Replica: must(sql.Open("postgres", os.Getenv("REPLICA_URL"))),
		Wait:    must(time.ParseDuration(cmp.Or(os.Getenv("WAIT_MS"), "500") + "ms")),
		Timeout: must(time.ParseDuration(cmp.Or(os.Getenv("TIMEOUT_MS"), "2000") + "ms")),
		Secret:  os.Getenv("RENDEZVOUS_COOKIE_SECRET"),
		Count: func(event string, err error) {
			events.Add(event, 1)
			if err != nil {
				log.Println(event, err)
			}
		},
		SkipCheckpoints: os.Getenv("FRESH") == "false",
	}

	find := func(ctx context.Context, id string) error {
		return store.Read(ctx, func(db rendezvous.Querier) error {
			return db.QueryRowContext(ctx, item, id).Scan(new(string))
		})
	}

	shop := http.NewServeMux()
	shop.HandleFunc("POST /items/{id}", func(w http.ResponseWriter, r *http.Request) {
		respond(w, http.StatusCreated, store.Write(r.Context(), func(tx *sql.Tx) error {
			_, err := tx.ExecContext(r.Context(), "INSERT INTO items VALUES ($1)", r.PathValue("id"))
			return err
		}))
	})
	shop.HandleFunc("GET /items/{id}", func(w http.ResponseWriter, r *http.Request) {
		respond(w, http.StatusOK, find(r.Context(), r.PathValue("id")))
	})
	// Reads twice, as a page that lists items and then shows one. 409: the item has vanished.
	shop.HandleFunc("GET /twice/items/{id}", func(w http.ResponseWriter, r *http.Request) {
		listed, shown := find(r.Context(), r.PathValue("id")), find(r.Context(), r.PathValue("id"))
		if listed == nil && errors.Is(shown, sql.ErrNoRows) {
			w.WriteHeader(http.StatusConflict)
		} else {
			respond(w, http.StatusOK, shown)
		}
	})
	shop.HandleFunc("/next/items/{id}", callNext)

	all := http.NewServeMux()
	all.Handle("/", store.Middleware(shop))
	all.HandleFunc("GET /events", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, events)
	})
	all.HandleFunc("GET /reads-without-evidence", func(w http.ResponseWriter, r *http.Request) {
		json.NewEncoder(w).Encode(store.ReadsWithoutEvidence())
	})
	// Stands for the consumer of a queue. The body is the context that came with the message.
	all.HandleFunc("POST /messages/items/{id}", func(w http.ResponseWriter, r *http.Request) {
		ctx := store.Message(r.Context(), string(must(io.ReadAll(r.Body))))
		respond(w, http.StatusOK, find(ctx, r.PathValue("id")))
	})
	// For comparison: this read does not use the middleware, and misses new items.
	all.HandleFunc("GET /unprotected/items/{id}", func(w http.ResponseWriter, r *http.Request) {
		row := store.Replica.QueryRowContext(r.Context(), item, r.PathValue("id"))
		respond(w, http.StatusOK, row.Scan(new(string)))
	})

	listener := must(net.Listen("tcp", "127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "3000")))
	fmt.Printf("http://%s\n", listener.Addr())
	log.Fatal(http.Serve(listener, all))
}

// callNext lets the next service do the work. Later reads, here and in the caller, see its writes.
func callNext(w http.ResponseWriter, r *http.Request) {
	address := os.Getenv("NEXT_URL") + "/items/" + url.PathEscape(r.PathValue("id"))
	call := must(http.NewRequestWithContext(r.Context(), r.Method, address, nil))
	rendezvous.Inject(r.Context(), call.Header)
	response, err := http.DefaultClient.Do(call)
	rendezvous.LearnResponse(r.Context(), response)
	if err != nil {
		http.Error(w, "the next service does not answer", http.StatusBadGateway)
		return
	}
	defer response.Body.Close()
	w.WriteHeader(response.StatusCode)
	io.Copy(w, response.Body)
}

func respond(w http.ResponseWriter, status int, err error) {
	if errors.Is(err, sql.ErrNoRows) {
		status = http.StatusNotFound
	} else if err != nil {
		log.Println(err)
		status = http.StatusInternalServerError
	}
	w.WriteHeader(status)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
