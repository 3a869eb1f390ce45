// Package judge lets the last release judge this checkout. tools/compat compares names, and this package compares behaviour:
//
//	TestScripts   runs the release's scripts for shardctl and shardd against today's commands
//	TestEndToEnd  runs the release's end-to-end tests, with its Go client and harness, against today's programs
//	TestSetUps    takes both releases through the same set-ups, and compares what they show after each step
//
// These tests run only with SHARDD_E2E=judge, which `make judge` sets. A difference fails, unless api/corrected.txt names the
// wrong result that it corrects.
//
// No set-up says what its results should be: the old release does. So a new row in the table of steps or probes is checked
// against all rows of the other table, and nobody has to foresee which pair will break.
package judge
