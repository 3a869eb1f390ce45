package figures

import (
	"bufio"
	"bytes"
	"context"
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/test/testutil"
)

// Three new nodes get 1 GiB of unsorted rows, by plain and bulk imports in turn.
func TestFiguresOfImports(t *testing.T) {
	begin(t)
	file := newImportFile(t, sized(1<<10, 1<<20))
	var rates, cpus []float64
	for range sized(1, 2) {
		plain, bulk := file.load(t), file.load(t, "--bulk")
		rates, cpus = append(rates, plain.seconds/bulk.seconds), append(cpus, bulk.cpuSeconds/plain.cpuSeconds)
	}
	t.Logf("the bulk import has %.2f times the rate (%.2f), and %.2f of the CPU time (%.2f)", median(rates), rates, median(cpus), cpus)
}

// A bulk import of 10 GiB runs between two of 1 GiB. It needs 55 GB of disk.
func TestFiguresOfALargeImport(t *testing.T) {
	begin(t)
	small := newImportFile(t, sized(1<<8, 1<<20))
	before := small.load(t, "--bulk")
	file := newImportFile(t, 10*small.rows)
	large := file.load(t, "--bulk")
	testutil.Must(t, os.Remove(file.path))
	after := small.load(t, "--bulk")
	t.Logf("ten times the rows take %.2f times as long for each", large.seconds/10/((before.seconds+after.seconds)/2))
}

// importFile has JSON lines with 1 KiB of key and value, in no order. The values are random text, which does not compress.
type importFile struct {
	path string
	rows int
	text []byte
}

const importKeyFormat, importValueBytes = "user/%019d", 1000

func newImportFile(t *testing.T, rows int) importFile {
	random := make([]byte, min(rows*importValueBytes, 48<<20))
	_, _ = rand.NewChaCha8([32]byte{}).Read(random) // it never fails
	f := importFile{filepath.Join(t.TempDir(), "rows.jsonl"), rows, base64.RawURLEncoding.AppendEncode(nil, random)}
	file := testutil.Result(os.Create(f.path))(t)
	w := bufio.NewWriterSize(file, 1<<20)
	for i := range uint64(rows) {
		n := i * 0x9e3779b97f4a7c15 % (1 << 63) // the factor is odd, so no key repeats
		fmt.Fprintf(w, `{"key":"`+importKeyFormat+`","value":"%s"}`+"\n", n, f.value(n))
	}
	testutil.Must(t, w.Flush(), file.Sync(), file.Close())
	return f
}

func (f importFile) value(n uint64) []byte {
	return f.text[n%uint64(len(f.text)-importValueBytes):][:importValueBytes]
}

// importCost lasts until the command ends, so it leaves out the compactions that follow a plain import.
type importCost struct{ seconds, cpuSeconds float64 }

// load imports the file into a new cluster, and checks all rows.
func (f importFile) load(t *testing.T, flags ...string) importCost {
	c := harness.New(t, binaries(), 3)
	defer backupFigures{T: t}.discard(c)
	for _, n := range c.Nodes {
		n.Balance = true
	}
	c.StartAll()
	c.Init(nil)
	c.WaitHealthy()
	nodeCPU := func() (seconds float64) {
		for _, n := range c.Nodes {
			seconds += harness.Scrape(t, n.HTTP)["process_cpu_seconds_total"]
		}
		return seconds
	}
	syscall.Sync() // of earlier runs
	cmd := exec.CommandContext(t.Context(), binaries().Shardctl, append([]string{"import", f.path, "--endpoints", c.Endpoints()}, flags...)...)
	var out bytes.Buffer
	cmd.Env, cmd.Stdout, cmd.Stderr = harness.CleanEnv(), &out, &out
	cpuBefore, began := nodeCPU(), time.Now()
	testutil.Must(t, cmd.Start())
	peakKiB := 0
	stop := longjob.Every(t.Context(), 100*time.Millisecond, func(context.Context) { peakKiB = max(peakKiB, peakMemoryKiB(cmd.Process.Pid)) })
	err := cmd.Wait()
	seconds, nodes := time.Since(began).Seconds(), nodeCPU()-cpuBefore
	stop()
	if err != nil {
		t.Fatalf("%v: %s", err, &out)
	}
	own := (cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()).Seconds()
	t.Logf("import %v of %d rows: %.1f s; CPU time %.1f s on the nodes and %.1f s in shardctl, whose peak memory is %d MiB",
		flags, f.rows, seconds, nodes, own, peakKiB>>10)

	found := 0
	for row, err := range c.DB().All().Scan(t.Context(), client.Parallel(2)) {
		testutil.Must(t, err)
		if n, err := strconv.ParseUint(string(bytes.TrimPrefix(row.Key, []byte("user/"))), 10, 64); err != nil || !bytes.Equal(row.Value, f.value(n)) {
			t.Fatalf("the row %q is wrong", row.Key)
		}
		found++
	}
	if found != f.rows {
		t.Errorf("%d of %d rows are there", found, f.rows)
	}
	return importCost{seconds, nodes + own}
}

// peakMemoryKiB returns 0 once the process has ended. Its rusage would include the memory of this process, which has forked it.
func peakMemoryKiB(pid int) (peak int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	_, _ = fmt.Sscan(rest, &peak)
	return peak
}
