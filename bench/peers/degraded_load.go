package main

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/bench/ycsb"
)

// requestDeadline is the time after which a request of an open load has failed.
const requestDeadline = 2 * time.Second

// second holds the latencies of the requests that began in one second. A request that failed has requestDeadline.
type second []time.Duration

func p99(seconds ...second) time.Duration {
	all := slices.Concat(seconds...)
	if len(all) == 0 {
		return requestDeadline
	}
	slices.Sort(all)
	return all[(len(all)-1)*99/100]
}

func (s second) failed() bool { return slices.Contains(s, requestDeadline) }

func (s second) String() string {
	if s.failed() {
		return fmt.Sprint(p99(s).Milliseconds(), "!")
	}
	return fmt.Sprint(p99(s).Milliseconds())
}

// recoveredAt returns the first second from which on no request fails and p99 is within the limit, both in that second and in all the
// rest together. It returns -1 unless at least five seconds are left by then.
func recoveredAt(seconds []second, limit time.Duration) int {
	for i := 0; i+5 <= len(seconds); i++ {
		if p99(seconds[i]) <= limit && !slices.ContainsFunc(seconds[i:], second.failed) && p99(seconds[i:]...) <= limit {
			return i
		}
	}
	return -1
}

// openLoad starts each read and update of the YCSB driver in the background. So requests that hang neither lower the offered rate, nor
// leave a backlog that would outlast the fault.
type openLoad struct {
	ycsb.DB
	began   time.Time
	running sync.WaitGroup
	mu      sync.Mutex
	seconds []second
}

func (l *openLoad) Read(_ context.Context, key []byte) ([]byte, error) {
	key = bytes.Clone(key)
	l.start(func(ctx context.Context) error {
		_, err := l.DB.Read(ctx, key)
		return err
	})
	return nil, nil
}

func (l *openLoad) Update(_ context.Context, key, record []byte) error {
	key, record = bytes.Clone(key), bytes.Clone(record)
	l.start(func(ctx context.Context) error { return l.DB.Update(ctx, key, record) })
	return nil
}

func (l *openLoad) start(request func(context.Context) error) {
	began := time.Now()
	l.running.Go(func() {
		ctx, cancel := context.WithDeadline(context.Background(), began.Add(requestDeadline))
		defer cancel()
		took := requestDeadline
		if request(ctx) == nil {
			took = min(took, time.Since(began))
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		if i := int(began.Sub(l.began) / time.Second); i < len(l.seconds) {
			l.seconds[i] = append(l.seconds[i], took)
		}
	})
}

// offerRate runs YCSB A at a fixed rate.
func offerRate(ctx context.Context, s *system, records int, rate float64, d time.Duration) ([]second, error) {
	p, err := properties(cellSpec{"a", 1}, config{Records: records, Duration: d})
	if err != nil {
		return nil, err
	}
	p["target"] = fmt.Sprintf("%.0f", max(rate, 1))
	db, err := s.db(p)
	if err != nil {
		return nil, err
	}
	l := &openLoad{DB: db, began: time.Now(), seconds: make([]second, d/time.Second)}
	_, err = ycsb.Run(ctx, ycsb.Config{DB: l, Name: "a", Properties: p})
	l.running.Wait()
	return l.seconds, err
}

// peakRate returns the operations per second of 256 clients.
func peakRate(ctx context.Context, s *system, workload string, cfg config) (float64, error) {
	p, err := properties(cellSpec{workload, 256}, cfg)
	if err != nil {
		return 0, err
	}
	db, err := s.db(p)
	if err != nil {
		return 0, err
	}
	report, err := ycsb.Run(ctx, ycsb.Config{DB: db, Name: workload, Properties: p, Grace: time.Millisecond})
	if err != nil {
		return 0, err
	}
	return float64(report.Total.Count) / cfg.Duration.Seconds(), nil
}
