package simulator

import (
	"context"
	"errors"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
)

// The way to the archive's folder in S3, and the faults that aim at the archive.

// destinationFault is what happens to the requests for the archive. The zero value lets them through.
type destinationFault struct {
	refuses, hangs, losesResponses bool
	latency                        time.Duration // at most
}

var (
	errOutage = errors.New("simulated outage")
	indexName = regexp.MustCompile(`/archive/([0-9a-f]{16})/rounds/\d+/(\d+)\.json$`)
)

// RoundTrip implements http.RoundTripper.
func (a *archive) RoundTrip(r *http.Request) (*http.Response, error) {
	if !strings.Contains(r.URL.String(), archiveFolder) {
		return a.s3.RoundTrip(r)
	}
	f, delay := a.meetFault()
	for f.hangs && ctxutil.Sleep(r.Context(), time.Second) {
		f, delay = a.meetFault()
	}
	if delay > 0 { // clients write between the steps of a round
		a.rhythm.pulseOne(workload.ChainName)
		ctxutil.Sleep(r.Context(), delay)
	}
	if f.refuses {
		if r.Body != nil {
			r.Body.Close()
		}
		return nil, errOutage
	}
	resp, err := a.s3.RoundTrip(r)
	if err != nil || r.Method != http.MethodPut {
		return resp, err
	}
	if m := indexName.FindStringSubmatch(r.URL.Path); m != nil && resp.StatusCode == http.StatusOK {
		var timeline backup.Timeline
		_ = timeline.UnmarshalText([]byte(m[1])) // the pattern admits only valid ones
		round, _ := strconv.ParseUint(m[2], 10, 64)
		a.notePublished(timeline, round)
	}
	if f.losesResponses {
		return nil, errors.Join(errOutage, resp.Body.Close())
	}
	return resp, nil
}

func (a *archive) meetFault() (_ destinationFault, delay time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.fault, time.Duration(a.mu.dice.Float64() * float64(a.mu.fault.latency))
}

func (a *archive) setFault(f destinationFault) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.fault = f
}

// outageOfArchive keeps the nodes from the destination, which is slow afterwards. The nodes may have to drop changes meanwhile.
func (in *incident) outageOfArchive() bool {
	a := in.storm.archive
	if a.inOutage.Swap(true) {
		return false
	}
	defer a.inOutage.Store(false)
	f := pick(in.dice, destinationFault{refuses: true}, destinationFault{hangs: true}, destinationFault{losesResponses: true})
	in.strike("the destination of the archive fails with %+v, for %s", f, in.lasts)
	a.setFault(f)
	defer a.setFault(destinationFault{})
	if in.scenario.settings.ArchiveDiskBytes > 0 && in.storm.once("an overflow of kept changes") {
		in.overflowKeptChanges()
	}
	in.endure(false)
	in.timeline.Logf("the destination of the archive is back, but slow")
	a.setFault(destinationFault{latency: 20 * in.scenario.writeTime()})
	time.Sleep(defaults.ArchiveInterval + 100*in.scenario.writeTime())
	in.timeline.Logf("the destination of the archive is fast again")
	return true
}

// overflowKeptChanges writes to all shards of the chain, and then so much that the nodes of one shard release their whole log.
func (in *incident) overflowKeptChanges() {
	const valueBytes = 16 << 10
	in.storm.rhythm.pulseAll()
	time.Sleep(time.Second)
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	var err error
	for n := 2 * in.scenario.settings.MemTableBytes / valueBytes; n > 0 && err == nil; n-- {
		_, err = in.storm.registers.DBs[0].All().Put(ctx, []byte(floodKey), make([]byte, valueBytes))
	}
	in.timeline.Logf("more than archive-disk-limit is written (error: %v)", err)
	time.Sleep(5 * time.Second) // for the checkpoints
}
