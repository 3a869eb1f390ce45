package main

import (
	"bufio"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/client/clienttest"
)

func TestMain(m *testing.M) {
	if os.Getenv("BE_THE_EXAMPLE") != "" {
		main()
		return
	}
	m.Run()
}

// This test runs on the real clock, because it pauses real processes.
func TestAPausedLeaderWritesNoNumberTwice(t *testing.T) {
	c := clienttest.Start(t, clienttest.WithNodes(1))
	out, in, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	defer in.Close()
	start := func(name string) *os.Process {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-endpoints", c.Endpoints()[0], "-name", name, "-ttl", "1s")
		cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), "BE_THE_EXAMPLE=1"), in, in
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = cmd.Wait() })
		return cmd.Process
	}
	lines, written := bufio.NewScanner(out), map[string]bool{}
	await := func(text string) {
		t.Helper()
		for _ = out.SetReadDeadline(time.Now().Add(time.Minute)); lines.Scan(); {
			t.Log(lines.Text())
			if _, n, ok := strings.Cut(lines.Text(), "invoice "); ok && written[n] {
				t.Fatalf("invoice %s was written twice", n)
			} else if written[n] = true; strings.HasPrefix(lines.Text(), text) {
				return
			}
		}
		t.Fatalf("no %q: %v", text, lines.Err())
	}
	ada := start("ada")
	await("ada writes")
	_ = ada.Signal(syscall.SIGSTOP)
	bob := start("bob")
	await("bob writes")
	_ = ada.Signal(syscall.SIGCONT)
	_ = bob.Signal(os.Interrupt)
	await("ada leads with")
	await("ada writes")
}
