"""`rendezvous replicate`: gives the same HTTP requests, in one order, to copies of a service."""
