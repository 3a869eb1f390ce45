// Package shardtest tests package shard as a cluster: real stores over the real engine in memory, joined by
// internal/test/simnet, seen from outside only. It holds tests and nothing else.
//
// There are two ways to run a cluster, both inside a testing/synctest bubble, so that time is virtual and "nothing more
// happens until a tick" is something that a test can wait for:
//
//   - A sim moves by its methods only (Stepper.Poll, Net.Step). Everything in it follows from its seed, the election
//     jitter of raft included. The scripts in testdata, the crash clones and the hazards are written for it.
//   - A live cluster runs Store.Run and Net.Run with as many goroutines as in production, clients and faults beside
//     them. Its seed fixes the faults, the delays and the jitter. Under make replay and make simulate, it also fixes the
//     order in which Go runs goroutines. Its disks never stall: while Pebble waits for a sync with a
//     lock held, whoever wants the lock is not durably blocked, and virtual time would stand still for ever. Stalls,
//     and crashes on either side of a sync, are the sim's.
//
// An observer watches both: it checks the published properties of raft on every message and on every log, over all
// restarts. Package e2e/history also checks that the clients of a live cluster saw a linearizable history.
//
// All random fault runs of shard.Store are here, and faults_test.go has their one driver. Package shard keeps the cases that need its private state.
//
// SHARDD_TORTURE=minutes runs the random tests for so long instead of a few seconds. SHARDD_SEED=n runs them with one
// seed.
package shardtest
