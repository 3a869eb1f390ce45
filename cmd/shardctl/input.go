package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/userfile"
)

// confirm asks the user to type a phrase and fails unless the answer is that phrase. If standard input is no terminal,
// it fails at once and names the flag that stands for the answer.
func confirm(c *cobra.Command, question, phrase, flag string) error {
	if !canAsk(c.InOrStdin()) {
		return cli.Fail(cli.ExitUsage, fmt.Sprintf("%s says yes where nobody can be asked.", flag),
			"standard input is no terminal to ask on: nothing was changed")
	}
	if _, err := fmt.Fprintf(c.ErrOrStderr(), "%s\nType %q to go on: ", question, phrase); err != nil {
		return err
	}
	answer, err := readLine(c)
	if err != nil {
		return err
	}
	if answer != phrase {
		return cli.Fail(cli.ExitFailed, "", "not confirmed: nothing was changed")
	}
	return nil
}

// agree asks a question and fails unless the answer is yes. Without a terminal it behaves as confirm does.
func agree(c *cobra.Command, question, flag string) error {
	if !canAsk(c.InOrStdin()) {
		return cli.Fail(cli.ExitUsage, fmt.Sprintf("%s says yes where nobody can be asked.", flag),
			"standard input is no terminal to ask on: nothing was changed")
	}
	if _, err := fmt.Fprintf(c.ErrOrStderr(), "%s [y/N] ", question); err != nil {
		return err
	}
	answer, err := readLine(c)
	if err != nil {
		return err
	}
	switch strings.ToLower(answer) {
	case "y", "yes":
		return nil
	}
	return cli.Fail(cli.ExitFailed, "", "not confirmed: nothing was changed")
}

// readLine reads an answer. After Ctrl-C its goroutine still reads, since nothing can interrupt it; the process ends soon.
func readLine(c *cobra.Command) (string, error) {
	type answer struct {
		text string
		err  error
	}
	read := make(chan answer, 1)
	go func() {
		text, err := bufio.NewReader(c.InOrStdin()).ReadString('\n')
		read <- answer{text, err}
	}()
	select {
	case <-c.Context().Done():
		return "", cli.Fail(cli.ExitInterrupted, "", "not confirmed: nothing was changed")
	case a := <-read:
		if a.err != nil && !errors.Is(a.err, io.EOF) {
			return "", fmt.Errorf("read the answer: %w", a.err)
		}
		return strings.TrimSpace(a.text), nil
	}
}

// canAsk reports whether a person is at the other end of standard input.
func canAsk(in io.Reader) bool {
	f, ok := in.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ)
	return err == nil
}

// readKey reads a key as shardctl prints it, or its hex digits.
func readKey(text string, isHex bool) ([]byte, error) {
	if isHex {
		return cli.Key(text, true)
	}
	return cli.Unquote(text)
}

// number reads an id with or without its letter: n4, s12, 12.
func number(what, letter, arg string) (uint64, error) {
	var n uint64
	digits := strings.TrimPrefix(strings.ToLower(arg), letter)
	if _, err := fmt.Sscanf(digits+" ", "%d ", &n); err != nil || fmt.Sprint(n) != digits || n == 0 {
		return 0, cli.Usagef("%q is not a %s: want %s1, %s2, ...", arg, what, letter, letter)
	}
	return n, nil
}

// readInput reads a small file that a flag names; - is standard input.
func readInput(flag, name string, in io.Reader) ([]byte, error) {
	if name == "-" {
		b, err := userfile.ReadAll(in)
		if err != nil {
			return nil, cli.Usagef("read standard input: %w", err)
		}
		return b, nil
	}
	b, err := userfile.Read(name)
	if err != nil {
		return nil, cli.Usagef("--%s: %w", flag, err)
	}
	return b, nil
}

// readYAML is readInput for a YAML file, and returns its text.
func readYAML(flag, name string, in io.Reader) (string, error) {
	b, err := readInput(flag, name, in)
	if err != nil {
		return "", err
	}
	text, err := config.YAMLText(b)
	if err == nil {
		err = config.CheckPasted(text)
	}
	if err != nil {
		return "", cli.Usagef("--%s %s: %w", flag, name, err)
	}
	return text, nil
}

// bytesFlag reads the size that a flag gives. An empty text is 0.
func bytesFlag(flag, text string) (uint64, error) {
	if text == "" {
		return 0, nil
	}
	n, err := config.ParseBytes(text)
	if err != nil || n <= 0 || n == math.MaxInt64 {
		return 0, cli.Usagef("--%s %q: want a number of bytes above 0, such as 16MiB", flag, text)
	}
	return uint64(n), nil
}
