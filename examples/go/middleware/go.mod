module shop

go 1.24

require (
	github.com/lib/pq v1.10.9
	rendezvous-raft/rendezvous v0.0.0
)

replace rendezvous-raft/rendezvous => ./rendezvous
