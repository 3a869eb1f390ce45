package cli

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// CheckExamples checks that each command that help lists has an example of itself, and that the flags and the number of arguments
// in all examples are accepted. It runs no command. newRoot must return a new tree each time, because flags keep their values.
func CheckExamples(newRoot func() *cobra.Command) error {
	var errs []error
	root := newRoot()
	for _, c := range documented(root) {
		shown := !c.Runnable()
		for _, args := range invocations(root.Name(), c.Example) {
			path, err := parseOnly(newRoot(), args)
			if err != nil {
				errs = append(errs, fmt.Errorf("example %q of %s: %w", args, c.CommandPath(), err))
			}
			shown = shown || path == c.CommandPath()
		}
		if !shown {
			errs = append(errs, fmt.Errorf("%s has no example", c.CommandPath()))
		}
	}
	return errors.Join(errs...)
}

// shellWord matches a quoted word, an operator or a plain word. That is all the shell syntax that examples use.
var shellWord = regexp.MustCompile(`'[^']*'|"[^"]*"|2>|[|&<>()\n]|[^\s|&<>()]+`)

// invocations returns the arguments of each call of a program in a shell script.
func invocations(program, script string) (calls [][]string) {
	inCall := false
	for _, word := range shellWord.FindAllString(script, -1) {
		switch {
		case slices.Contains([]string{"|", "&", "<", ">", "2>", ")", "\n"}, word):
			inCall = false
		case inCall:
			calls[len(calls)-1] = append(calls[len(calls)-1], strings.Trim(word, `'"`))
		case word == program:
			calls, inCall = append(calls, []string{}), true
		}
	}
	return calls
}

// parseOnly parses args as Execute does, and returns the path of the command that would run.
func parseOnly(root *cobra.Command, args []string) (path string, err error) {
	var disarm func(*cobra.Command)
	disarm = func(c *cobra.Command) {
		c.PersistentPreRun, c.PersistentPreRunE, c.PreRun, c.PreRunE = nil, nil, nil, nil
		if c.Runnable() {
			c.RunE = func(*cobra.Command, []string) error {
				path = c.CommandPath()
				return nil
			}
		}
		for _, sub := range c.Commands() {
			disarm(sub)
		}
	}
	disarm(root)
	var out strings.Builder
	if code := Execute(context.Background(), root, args, nil, &out, &out); code != ExitOK {
		return "", errors.New(strings.TrimSpace(out.String()))
	}
	return path, nil
}
