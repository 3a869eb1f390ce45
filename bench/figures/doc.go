// Package figures has the measurements that need a cluster of real processes or the placement
// simulator. Each is a test named TestFigures*, which also checks that the cluster gave correct results.
//
// SHARDD_E2E chooses the size:
//
//	figures  full size, one measurement at a time; results go to bench/results
//	short    a smoke run at the smallest size, in parallel; it checks no speed and writes only to temporary directories
//
// Without SHARDD_E2E, all tests skip. A run at full size does not measure again what it finds in the results. To measure again,
// set SHARDD_FIGURES_DIR to the absolute path of another directory.
//
// TestFiguresOfSnapshotThroughput is in package bench, beside the benchmarks whose code it shares.
package figures
