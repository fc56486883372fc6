module rendezvous-raft/rendezvous

go 1.24
