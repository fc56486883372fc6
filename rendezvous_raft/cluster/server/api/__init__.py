"""What clients can ask of a node, over gRPC and HTTP."""
