// Package cli has the code that shardd and shardctl share: exit codes, errors with advice, text and JSON output, keys and values
// in arguments, the reference page, and the process logger. It never contacts a cluster.
package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime/debug"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/pki"
)

// Exit codes of both programs. Package engine defines the codes 10 to 15 of shardd.
const (
	ExitOK          = 0
	ExitFailed      = 1
	ExitUsage       = 2
	ExitNotFound    = 3
	ExitUnhealthy   = 4
	ExitTimeout     = 5
	ExitConflict    = 6
	ExitUnreachable = 7
	ExitCancelled   = 8   // a job was cancelled
	ExitDenied      = 9   // the access document does not allow it
	ExitInterrupted = 130 // Ctrl-C
)

// Error is an error with the exit code that it means and what the user can do about it.
type Error struct {
	Code int
	Err  error
	Next string // one sentence; may be empty
}

// Error returns what went wrong, without the advice.
func (e *Error) Error() string { return e.Err.Error() }

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// Usagef returns an error for a wrong flag or argument.
func Usagef(format string, args ...any) error {
	return &Error{Code: ExitUsage, Err: fmt.Errorf(format, args...)}
}

// Fail gives an error an exit code and advice.
func Fail(code int, next string, format string, args ...any) error {
	return &Error{Code: code, Err: fmt.Errorf(format, args...), Next: next}
}

// ExitCode returns the exit code for an error: 0 for nil, and 1 for an error without a code.
func ExitCode(err error) int {
	var e *Error
	switch {
	case err == nil:
		return ExitOK
	case errors.As(err, &e):
		return e.Code
	}
	return ExitFailed
}

// Execute runs a command, writes its error and advice to stderr and returns the exit code.
func Execute(ctx context.Context, root *cobra.Command, args []string, in io.Reader, out, errOut io.Writer) int {
	root.SetArgs(args)
	root.SetIn(in)
	root.SetOut(out)
	root.SetErr(errOut)
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		if unknown := unknownCommand(c, c.Flags().Args()); unknown != nil { // the flag may be one of the command that was meant
			return unknown
		}
		next := fmt.Sprintf("`%s --help` lists the flags.", c.CommandPath())
		if flag, ok := strings.CutPrefix(err.Error(), "unknown flag: --"); ok {
			if near := similarFlag(c, flag); near != "" {
				next = fmt.Sprintf("Did you mean --%s? %s", near, next)
			}
		}
		if strings.Contains(err.Error(), "unknown shorthand flag") {
			next += fmt.Sprintf(" Put -- before an argument that begins with -, as in `%s -- -100`.", c.CommandPath())
		}
		return &Error{Code: ExitUsage, Err: err, Next: next}
	})
	usageOnBadArgs(root)
	var noHelp error // cobra would print the help of the group for a command that the group does not have
	help := root.HelpFunc()
	root.SetHelpFunc(func(c *cobra.Command, args []string) {
		if noHelp = unknownCommand(c, c.Flags().Args()); noHelp == nil {
			help(c, args)
		}
	})
	cmd, err := root.ExecuteContextC(ctx)
	if err = cmp.Or(err, noHelp); err == nil {
		return ExitOK
	}
	// cobra has no typed error for this one.
	if strings.HasPrefix(err.Error(), "if any flags in the group") {
		err = &Error{Code: ExitUsage, Err: err, Next: fmt.Sprintf("`%s --help` lists the flags.", cmd.CommandPath())}
	}
	var e *Error
	next := ""
	if errors.As(err, &e) {
		next = e.Next
	}
	// Errors repeat arguments, and end up in logs.
	what := pki.Redact(err.Error())
	if what != err.Error() {
		next = strings.TrimSpace(next + " Other users can read command arguments, so replace this token or key. Pass secrets only " +
			"in files or environment variables.")
	}
	if o := cmd.Flags().Lookup("output"); o != nil && o.Value.String() == "json" {
		_ = JSON(errOut, failureJSON{Error: what, Next: pki.Redact(next), Code: ExitCode(err)}) // there is no other place to report an error
		return ExitCode(err)
	}
	fmt.Fprintf(errOut, "%s: %s\n", root.Name(), what)
	if next != "" {
		fmt.Fprintf(errOut, "%s\n", pki.Redact(next))
	}
	return ExitCode(err)
}

// failureJSON is how a command with -o json fails, on standard error.
type failureJSON struct {
	Error string `json:"error"`
	Next  string `json:"next,omitempty"`
	Code  int    `json:"exitCode"`
}

// similarFlag returns the visible flag of c whose name is most similar to name, or "".
func similarFlag(c *cobra.Command, name string) string {
	var names []string
	c.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, f.Name)
		}
	})
	return config.Similar(names, name)
}

// usageOnBadArgs makes c and its subcommands report a wrong number of arguments, or an unknown subcommand, as a usage error.
func usageOnBadArgs(c *cobra.Command) {
	for _, sub := range c.Commands() {
		usageOnBadArgs(sub)
	}
	if c.HasSubCommands() && !c.Runnable() {
		c.DisableFlagsInUseLine = true
		if c.Annotations == nil {
			c.Annotations = map[string]string{}
		}
		c.Annotations[groupAnnotation] = "true"
		c.Args = unknownCommand
		c.RunE = func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
		return
	}
	check := c.Args
	if check == nil {
		check = cobra.NoArgs
	}
	c.Args = func(cmd *cobra.Command, args []string) error {
		if err := check(cmd, args); err != nil {
			return &Error{Code: ExitUsage, Err: err, Next: "Usage: " + cmd.UseLine()}
		}
		return nil
	}
}

// groupAnnotation marks a command that only has subcommands, and takes no arguments.
const groupAnnotation = "group"

// unknownCommand returns a usage error if c is a group and has arguments, because the first one is then none of its commands.
func unknownCommand(c *cobra.Command, args []string) error {
	if c.Annotations[groupAnnotation] == "" || len(args) == 0 {
		return nil
	}
	next := fmt.Sprintf("`%s --help` lists the commands.", c.CommandPath())
	if meant := similarCommands(c, args[0]); len(meant) > 0 {
		next = fmt.Sprintf("Did you mean `%s`? %s", strings.Join(meant, "` or `"), next)
	}
	return &Error{Code: ExitUsage, Err: fmt.Errorf("unknown command %q for %q", args[0], c.CommandPath()), Next: next}
}

// similarCommands returns the paths of the commands that a user may have meant with a name: those of that name in the groups
// below c, or else the command of c with the most similar name.
func similarCommands(c *cobra.Command, name string) []string {
	if paths := commandsNamed(c, name); len(paths) > 0 {
		return paths
	}
	var names []string
	for _, sub := range c.Commands() {
		if sub.IsAvailableCommand() {
			names = append(names, sub.Name())
		}
	}
	if near := config.Similar(names, name); near != "" {
		return []string{c.CommandPath() + " " + near}
	}
	return nil
}

func commandsNamed(c *cobra.Command, name string) (paths []string) {
	for _, sub := range c.Commands() {
		switch {
		case !sub.IsAvailableCommand():
		case sub.Name() == name:
			paths = append(paths, sub.CommandPath())
		default:
			paths = append(paths, commandsNamed(sub, name)...)
		}
	}
	return paths
}

// AbortOnCrash makes a panic, a fatal error of the runtime, SIGABRT and SIGQUIT end the process by SIGABRT, after the stacks
// are printed. By default Go exits with 2, which here means a bad setting, and which a supervisor therefore does not restart.
//
// It turns core dumps off unless GOTRACEBACK=crash asks for them. A core holds rows and private keys, and may fill the disk.
func AbortOnCrash() {
	debug.SetTraceback("crash")
	var limit syscall.Rlimit
	if os.Getenv("GOTRACEBACK") != "crash" && syscall.Getrlimit(syscall.RLIMIT_CORE, &limit) == nil {
		// Linux ignores a limit of 0 if it pipes cores to a program such as apport. A limit of 1 stops those too.
		limit.Cur = min(1, limit.Max)
		_ = syscall.Setrlimit(syscall.RLIMIT_CORE, &limit) // lowering a limit needs no privilege
	}
}
