// Package raftlog passes the log lines of a Raft group on to slog. Raft's Info lines report every election of every group, and become
// debug lines here. Panic and Fatal panic, so that the worker's pass faults this one replica (R9).
package raftlog

import (
	"context"
	"fmt"
	"log/slog"
)

// Replica is the member of a group whose lines are logged.
type Replica interface {
	fmt.Stringer
	Logger() *slog.Logger
}

// Logger implements raft.Logger. If R is a pointer, an interface holds a Logger without an allocation for each replica.
type Logger[R Replica] struct{ Replica R }

func (l Logger[R]) printf(level slog.Level, format string, v []any) {
	if log := l.Replica.Logger(); log.Enabled(context.Background(), level) {
		log.Log(context.Background(), level, "raft: "+fmt.Sprintf(format, v...), "replica", l.Replica.String())
	}
}

func (l Logger[R]) print(level slog.Level, v []any) {
	if log := l.Replica.Logger(); log.Enabled(context.Background(), level) {
		log.Log(context.Background(), level, "raft: "+fmt.Sprint(v...), "replica", l.Replica.String())
	}
}

func (l Logger[R]) Debug(v ...any)                   { l.print(slog.LevelDebug, v) }
func (l Logger[R]) Debugf(format string, v ...any)   { l.printf(slog.LevelDebug, format, v) }
func (l Logger[R]) Info(v ...any)                    { l.print(slog.LevelDebug, v) }
func (l Logger[R]) Infof(format string, v ...any)    { l.printf(slog.LevelDebug, format, v) }
func (l Logger[R]) Warning(v ...any)                 { l.print(slog.LevelWarn, v) }
func (l Logger[R]) Warningf(format string, v ...any) { l.printf(slog.LevelWarn, format, v) }
func (l Logger[R]) Error(v ...any)                   { l.print(slog.LevelError, v) }
func (l Logger[R]) Errorf(format string, v ...any)   { l.printf(slog.LevelError, format, v) }
func (l Logger[R]) Fatal(v ...any)                   { panic(fmt.Sprint(v...)) }
func (l Logger[R]) Fatalf(format string, v ...any)   { panic(fmt.Sprintf(format, v...)) }
func (l Logger[R]) Panic(v ...any)                   { panic(fmt.Sprint(v...)) }
func (l Logger[R]) Panicf(format string, v ...any)   { panic(fmt.Sprintf(format, v...)) }
