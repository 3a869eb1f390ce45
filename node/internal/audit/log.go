// Package audit writes the audit log, which records who changed the cluster and who was denied access. It writes one JSON object
// per line, to a stream or to a file of bounded size.
//
// Adding an event never blocks. Lines go through a bounded queue to one goroutine, so a full, slow or missing disk loses lines
// but never delays calls. Lost lines are counted, and reported in the process log and in the audit log itself. Repeated denials
// are merged, so that a client in a loop cannot push everything else out of the file.
package audit

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/logq"
	"github.com/shardd/shardd/internal/promutil"
)

// Config says where a Log writes.
type Config struct {
	// Path is the file. Out takes the lines instead, if it is set.
	Path string
	Out  io.Writer
	// Bytes bounds what the file and its older parts take together. Default 100 MiB.
	Bytes int64
	// PlainKeys shows keys as they are. Default: their hashes.
	PlainKeys bool
	// Identity returns the ids of the cluster and the node, "" while there are none.
	Identity func() (cluster, node string)
	// Logger hears of trouble with the record.
	Logger *slog.Logger
	// Registerer takes the metrics. Default: none.
	Registerer prometheus.Registerer
}

// queueBytes bounds the lines that wait for the disk.
const queueBytes = 1 << 20

// closeTime is how long Close waits for the disk.
const closeTime = 2 * time.Second

// Log is the record. A nil Log keeps none. Safe for concurrent use.
type Log struct {
	cfg     Config
	out     io.Writer
	queue   *logq.Writer
	folder  folder
	events  *prometheus.CounterVec // by outcome
	lost    prometheus.Counter
	owed    uint64 // lost lines that the record does not tell yet; of the queue's goroutine
	trouble struct {
		sync.Mutex
		err error
	}
}

// Open returns a Log. It does not fail: a file that cannot be written is trouble, and tried again with each line.
func Open(cfg Config) *Log {
	if cfg.Bytes <= 0 {
		cfg.Bytes = defaults.AuditBytes
	}
	f := promutil.With(cfg.Registerer)
	l := &Log{
		cfg: cfg, out: cfg.Out,
		events: f.CounterVec("shardd_audit_events_total",
			"Cluster changes and denied requests sent to the audit log, by outcome: ok, denied or failed. The audit log names "+
				"the caller and the reason of each denial.", "outcome"),
		lost: f.Counter("shardd_audit_lost_lines_total",
			"Lines that could not be written to the audit log. If this rises, the disk is slow or full, or the reader of the "+
				"audit log is slow or gone. The process log has the error."),
	}
	for _, outcome := range []string{OK, Denied, "failed"} {
		l.events.WithLabelValues(outcome)
	}
	if l.out == nil {
		l.out = &file{path: cfg.Path, part: max(cfg.Bytes/parts, 1)}
	}
	l.queue = logq.NewTelling(writer{l}, queueBytes, l.dropped)
	return l
}

// Add records an event. Denials may be folded.
func (l *Log) Add(e Event) {
	if l == nil {
		return
	}
	switch e.Outcome {
	case OK, Denied:
		l.events.WithLabelValues(e.Outcome).Inc()
	default:
		l.events.WithLabelValues("failed").Inc()
	}
	if e.Time.IsZero() {
		e.Time = time.Now()
	}
	e.cut()
	if e.Outcome == Denied && !l.folder.takes(&e, l.flush) {
		return
	}
	e.Request = l.request(&e)
	l.write(&e)
}

// write queues a line.
func (l *Log) write(e *Event) {
	e.Time = e.Time.UTC().Truncate(time.Microsecond)
	e.Cluster, e.Node = l.cfg.Identity()
	_, _ = l.queue.Write(e.encode()) // it takes or drops the line
}

// flush writes the folded denials that are due.
func (l *Log) flush() {
	for _, e := range l.folder.due(time.Now(), l.flush) {
		l.write(&e)
	}
}

// Close writes what is left and the last event, for a bounded time.
func (l *Log) Close(last Event) {
	if l == nil {
		return
	}
	for _, e := range l.folder.close() {
		l.write(&e)
	}
	l.Add(last)
	if f, ok := l.out.(*file); l.queue.Close(closeTime) && ok {
		f.close()
	}
}

// Trouble returns why the last line could not be written, nil if it was. It also has the log try again, so that the next
// response is right though nothing has happened in between.
func (l *Log) Trouble() error {
	if l == nil {
		return nil
	}
	l.trouble.Lock()
	err := l.trouble.err
	l.trouble.Unlock()
	if err != nil {
		_, _ = l.queue.Write(nil)
	}
	return err
}

// writer is the queue's way to the file. Only the queue's goroutine uses it.
type writer struct{ l *Log }

// Write implements io.Writer. An empty line only tells what was lost.
func (w writer) Write(line []byte) (int, error) {
	w.l.tellLost()
	if len(line) == 0 {
		return 0, nil
	}
	if err := w.l.put(line); err != nil {
		w.l.owed++
		w.l.lost.Inc()
	}
	return len(line), nil
}

// dropped hears of lines that found no room in the queue.
func (l *Log) dropped(n uint64) {
	l.owed += n
	l.lost.Add(float64(n))
	l.cfg.Logger.Warn("audit log lines were lost because they could not be written fast enough", "lines", n)
	l.tellLost()
}

// tellLost writes into the record how many lines it lacks here.
func (l *Log) tellLost() {
	if l.owed == 0 {
		return
	}
	e := Event{Time: time.Now().UTC().Truncate(time.Microsecond), Lost: l.owed}
	e.Cluster, e.Node = l.cfg.Identity()
	if l.put(e.encode()) == nil {
		l.owed = 0
	}
}

// put writes a line, and says when that begins to fail and when it works again.
func (l *Log) put(line []byte) error {
	_, err := l.out.Write(line)
	l.trouble.Lock()
	was := l.trouble.err
	l.trouble.err = err
	l.trouble.Unlock()
	switch {
	case err != nil && was == nil:
		l.cfg.Logger.Error("the audit log cannot be written: the node keeps running, but events are not recorded", "err", err,
			"remedy", "free disk space, or set audit-log to a path that the node can write to")
	case err == nil && was != nil:
		l.cfg.Logger.Info("the audit log is being written again", "lost", l.owed)
	}
	return err
}

// parts is how many files the record is kept in: the present one, and older ones with the ends .1 (the youngest) to .9.
const parts = 10

// file is a file that begins from scratch when it is full. It opens and reopens its path by itself, so that the file may be moved
// away or removed while it is written.
type file struct {
	path string
	part int64 // bytes
	f    *os.File
}

// Write implements io.Writer for whole lines. After an error nothing of the line is there.
func (w *file) Write(line []byte) (int, error) {
	size, err := w.open()
	if err == nil && size > 0 && size+int64(len(line)) > w.part {
		if err = w.rotate(); err == nil {
			size, err = w.open()
		}
	}
	if err != nil {
		return 0, err
	}
	n, err := w.f.Write(line)
	if err != nil && n > 0 {
		_ = w.f.Truncate(size) // half a line would spoil the next one
	}
	if err != nil {
		w.close()
	}
	return n, err
}

// open makes sure that the file at the path is the open one, and returns its size: 0 for what is no regular file, which
// never begins from scratch.
func (w *file) open() (int64, error) {
	at, err := os.Stat(w.path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		w.close()
		return 0, err
	}
	if w.f != nil {
		if have, herr := w.f.Stat(); err != nil || herr != nil || !os.SameFile(at, have) {
			w.close()
		}
	}
	if w.f == nil {
		if w.f, err = os.OpenFile(w.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600); err != nil {
			w.f = nil
			return 0, err
		}
		if at, err = w.f.Stat(); err != nil {
			w.close()
			return 0, err
		}
		// Somebody else may have created the file, as logrotate does. Its group keeps its rights, for a program that ships logs.
		if mode := at.Mode(); mode.IsRegular() && mode&0o007 != 0 {
			_ = w.f.Chmod(mode &^ 0o007) // only the owner can, and the events matter more
		}
	}
	if !at.Mode().IsRegular() {
		return 0, nil
	}
	return at.Size(), nil
}

// rotate moves each part on by one; the oldest is replaced.
func (w *file) rotate() error {
	w.close()
	for i := parts - 1; i > 0; i-- {
		from := w.path
		if i > 1 {
			from = fmt.Sprintf("%s.%d", w.path, i-1)
		}
		if err := os.Rename(from, fmt.Sprintf("%s.%d", w.path, i)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

func (w *file) close() {
	if w.f != nil {
		_ = w.f.Close() // every line was written by itself
		w.f = nil
	}
}
