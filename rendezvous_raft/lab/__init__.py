"""The demo and the benchmarks, with their datastores. The product never imports it."""
