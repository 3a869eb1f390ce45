package env

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

// IsTerminal reports whether w is a terminal. Unlike cli.Terminal, it ignores whether colours are disabled.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	return ok && CanAsk(f)
}

// AskPhrase asks the user to type a phrase, and fails unless the answer matches. If standard input is not a terminal, it
// fails at once and names the flag that confirms without a prompt.
func AskPhrase(c *cobra.Command, question, phrase, flag string) error {
	return ask(c, fmt.Sprintf("%s\nType %q to continue: ", question, phrase), flag, func(answer string) bool { return answer == phrase })
}

// AskYesNo is like AskPhrase, but the answer must be "y" or "yes".
func AskYesNo(c *cobra.Command, question, flag string) error {
	return ask(c, question+" [y/N] ", flag, func(a string) bool { return strings.EqualFold(a, "y") || strings.EqualFold(a, "yes") })
}

func ask(c *cobra.Command, prompt, flag string, accept func(answer string) bool) error {
	if !CanAsk(c.InOrStdin()) {
		return cli.Fail(cli.ExitUsage, "Pass "+flag+" to confirm without a prompt.",
			"cannot ask for confirmation because standard input is not a terminal: nothing was changed")
	}
	if err := render.Writef(c.ErrOrStderr(), "%s", prompt); err != nil {
		return err
	}
	done := make(chan error, 1)
	go func() { // the read cannot be interrupted, but after Ctrl-C the process exits soon
		switch answer, err := bufio.NewReader(c.InOrStdin()).ReadString('\n'); {
		case err != nil && !errors.Is(err, io.EOF):
			done <- fmt.Errorf("read the answer: %w", err)
		case !accept(strings.TrimSpace(answer)):
			done <- cli.Fail(cli.ExitFailed, "", "not confirmed: nothing was changed")
		default:
			done <- nil
		}
	}()
	select {
	case <-c.Context().Done():
		return cli.Fail(cli.ExitInterrupted, "", "not confirmed: nothing was changed")
	case err := <-done:
		return err
	}
}

// CanAsk reports whether in is a terminal.
func CanAsk(in io.Reader) bool {
	f, ok := in.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ)
	return err == nil
}
