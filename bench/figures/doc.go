// Package figures has the measurements of docs/performance.md that need a cluster of real processes. Each is a test named
// TestFigures*, which also checks that the cluster gave correct results.
//
// SHARDD_E2E chooses the size:
//
//	figures  the published size, one measurement at a time
//	short    a smoke run at the smallest size, in parallel; it checks no speed and writes only to temporary directories
//
// Without SHARDD_E2E, all tests skip. The tests log their figures. Those of failover, idle shards and HTTP also write them to
// bench/results, or below SHARDD_FIGURES_DIR if that is an absolute path. The first two resume from the results that they find there.
package figures
