// Package figures has the measurements of docs/performance.md that need a cluster of real processes. Each is a test named
// TestFigures*, which also checks that the cluster gave correct results.
//
// SHARDD_E2E chooses the size:
//
//	figures  the published size, one measurement at a time
//	short    a smoke run at the smallest size, in parallel; it checks no speed
//
// Without SHARDD_E2E, only TestRehearsal and the tests named TestGrowth* run, which count costs in virtual time.
//
// The tests log their figures. bench/publish sets two more variables, both to absolute paths:
//
//	SHARDD_FIGURES_BIN  a folder with the shardd and shardctl to measure; by default, the tests build them
//	SHARDD_FIGURES_DIR  a folder for result files; the tests of failover and idle shards resume from what they find there
package figures
