package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// These tests run the example as real processes, on the real clock. The test binary is the example if this variable is set.
const asExample = "SHARDD_RUN_EXAMPLE"

func TestMain(m *testing.M) {
	if os.Getenv(asExample) == "" {
		os.Exit(m.Run())
	}
	go func() { // no process may outlive the test
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(1)
	}()
	main()
}

// run starts the example once for each directory, with an address each unless there are none. It kills the processes when all of
// them have printed their counts, and returns the counts in ascending order.
func run(t *testing.T, dirs, addrs []string) (counts []int) {
	t.Helper()
	var outputs []io.Reader
	for i, dir := range dirs {
		cmd := exec.Command(os.Args[0], addrs...)
		cmd.Env = append(os.Environ(), asExample+"=1", "DIR="+dir, "LISTEN=")
		if addrs != nil {
			cmd.Env = append(cmd.Env, "LISTEN="+addrs[i])
		}
		_, inErr := cmd.StdinPipe()
		out, outErr := cmd.StderrPipe()
		if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
			t.Fatal(err)
		}
		hung := time.AfterFunc(3*time.Minute, func() { _ = cmd.Process.Kill() }) // the test then shows the output
		defer func() {
			hung.Stop()
			_ = cmd.Process.Kill()
			_ = cmd.Wait() // it reports the kill
		}()
		outputs = append(outputs, out)
	}
	for i, out := range outputs {
		var said, result string
		for lines := bufio.NewScanner(out); result == "" && lines.Scan(); {
			said += lines.Text() + "\n"
			_, result, _ = strings.Cut(lines.Text(), " starts: ")
		}
		var count int
		if _, err := fmt.Sscanf(result, "%d, error: <nil>", &count); err != nil {
			t.Fatalf("process %d printed:\n%s", i+1, said)
		}
		counts = append(counts, count)
	}
	slices.Sort(counts)
	return counts
}

// reserve returns an address with a port that the kernel has chosen. A socket that is bound but does not listen keeps Linux from
// giving the port to anybody else, while a process that names the port can still listen there.
func reserve(t *testing.T) string {
	t.Helper()
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	syscall.CloseOnExec(fd)
	if runtime.GOOS == "linux" {
		t.Cleanup(func() { syscall.Close(fd) })
	} else {
		defer syscall.Close(fd)
	}
	err = errors.Join(syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1),
		syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	bound, nameErr := syscall.Getsockname(fd)
	if err := errors.Join(err, nameErr); err != nil {
		t.Fatal(err)
	}
	return fmt.Sprint("127.0.0.1:", bound.(*syscall.SockaddrInet4).Port)
}

func TestTheExampleRunsAlone(t *testing.T) {
	dirs := []string{filepath.Join(t.TempDir(), "data")}
	for _, want := range [][]int{{1}, {2}} {
		if got := run(t, dirs, nil); !slices.Equal(got, want) {
			t.Fatalf("got %v, want %v", got, want)
		}
	}
}

func TestTheExampleRunsAsThreeProcesses(t *testing.T) {
	dirs, addrs := []string{t.TempDir(), t.TempDir(), t.TempDir()}, []string{reserve(t), reserve(t), reserve(t)}
	for _, want := range [][]int{{1, 2, 3}, {4, 5, 6}} {
		if got := run(t, dirs, addrs); !slices.Equal(got, want) {
			t.Fatalf("got %v, want %v", got, want)
		}
	}
}

func TestTheHowToShowsTheWholeExample(t *testing.T) {
	example, exampleErr := os.ReadFile("main.go")
	page, pageErr := os.ReadFile("../../docs/howto/embed.md")
	if err := errors.Join(exampleErr, pageErr); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(page), "```go\n"+string(example)+"```\n") {
		t.Error("docs/howto/embed.md does not show main.go: copy the file there")
	}
	if lines := strings.Count(string(example), "\n"); lines > 20 {
		t.Errorf("the example has %d lines, and may have 20", lines)
	}
}
