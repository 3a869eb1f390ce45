// Package bench holds the micro-benchmarks of the stages of the hot path, from intake to a client's round trip. `make bench-micro`
// compares them with those of the last release. Package ycsb has the YCSB workloads, and the program in peers runs those on
// whole clusters.
package bench
