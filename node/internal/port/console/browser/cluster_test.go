package browser

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
)

// cluster is some shardd processes on the loopback address.
type cluster struct {
	t        *testing.T
	dir, bin string
	flags    []string // of shardctl
	nodes    []*process
}

type process struct {
	cmd              *exec.Cmd
	address, console string
}

func newCluster(t *testing.T) *cluster {
	bin, err := filepath.Abs(screenshots + "bin")
	if err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("go", "build", "-C", "../../../../..", "-o", bin+"/", "./cmd/shardd", "./cmd/shardctl").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return &cluster{t: t, dir: t.TempDir(), bin: bin}
}

func (c *cluster) command(name string, args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(c.bin, name), args...)
	cmd.Dir, cmd.Env = c.dir, []string{"HOME=" + c.dir} // no context of the user's
	if len(c.nodes) > 0 {
		cmd.Env = append(cmd.Env, "SHARDCTL_ENDPOINTS="+c.nodes[0].address)
	}
	return cmd
}

func (c *cluster) ctl(args ...string) string {
	c.t.Helper()
	out, err := c.command("shardctl", append(args, c.flags...)...).CombinedOutput()
	if err != nil {
		c.t.Fatalf("shardctl %v: %v: %s", args, err, out)
	}
	return string(out)
}

func (c *cluster) read(name string) string {
	text, err := os.ReadFile(filepath.Join(c.dir, name))
	if err != nil {
		c.t.Fatal(err)
	}
	return string(text)
}

// start starts the next node, and takes its addresses from its log. All but the first one join.
func (c *cluster) start(flags ...string) *process {
	name := fmt.Sprintf("db-%d", len(c.nodes)+1)
	if !slices.Contains(flags, "--labels") {
		flags = append(flags, "--labels", fmt.Sprintf("zone=%c", 'a'+len(c.nodes)))
	}
	flags = append(flags, "--name", name, "--data-dir", name, "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0",
		"--log-format", "json", "--down-after", "15s", "--backup-dir", c.dir)
	if len(c.nodes) > 0 {
		flags = append(flags, "--join", c.nodes[0].address)
	}
	log, err := os.Create(filepath.Join(c.dir, name+".log"))
	if err != nil {
		c.t.Fatal(err)
	}
	defer log.Close()
	p := &process{cmd: c.command("shardd", append([]string{"start"}, flags...)...)}
	p.cmd.Stderr = log
	if err := p.cmd.Start(); err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(p.kill)
	eventually(c.t, func() error {
		text := c.read(name + ".log")
		m := regexp.MustCompile(`(?s)"started".*?"address":"(.*?)".*"url":"(.*?)"`).FindStringSubmatch(text)
		if m == nil {
			return fmt.Errorf("no addresses in: %s", text)
		}
		p.address, p.console = m[1], m[2]
		return nil
	})
	c.nodes = append(c.nodes, p)
	return p
}

func (p *process) kill() {
	_, _ = p.cmd.Process.Kill(), p.cmd.Wait() // it may have ended before
}
