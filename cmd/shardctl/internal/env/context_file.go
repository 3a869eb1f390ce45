package env

import (
	"cmp"
	"errors"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/contexts"
)

const contextVariable = "SHARDCTL_CONTEXT"

// sources say where endpoints and credentials came from.
type sources struct {
	context            string // the context that supplied a value, if any
	endpoints, ca, who string // a flag, a variable, "context NAME" or "default"
	err                error  // why the context could not be read; reported when a command connects
}

// contextFile is the file of contexts that the environment names.
type contextFile struct{ getenv func(string) string }

func contextsOf(o *Conn) contextFile { return contextFile{o.Getenv} }

func (f contextFile) path() (string, error) { return contexts.Path(f.getenv(contexts.Variable)) }

// chosen returns the context to use, or nil if there is none. flag is the value of --context.
func (f contextFile) chosen(flag string) (*contexts.Context, error) {
	name := cmp.Or(flag, f.getenv(contextVariable))
	if name == contexts.Default {
		return nil, nil
	}
	path, err := f.path()
	if err != nil {
		if name == "" {
			return nil, nil // the user did not ask for a context
		}
		return nil, contextError(err)
	}
	all, err := contexts.Read(path)
	if err != nil {
		return nil, contextError(err)
	}
	if name = cmp.Or(name, all.Current()); name == "" {
		return nil, nil
	}
	c, err := all.Get(name)
	if err != nil {
		return nil, contextError(err)
	}
	return c, nil
}

// contextError gives an error of package contexts its exit code and advice.
func contextError(err error) error {
	const without = "Pass `--context " + contexts.Default + "` to run without a context."
	if e := new(contexts.Error); errors.As(err, &e) {
		return cli.Fail(cli.ExitUsage, render.Sentence(e.Remedy)+" "+without, "%s: %s", e.File, e.Cause)
	}
	if e := new(contexts.MissingError); errors.As(err, &e) {
		// Not ExitNotFound, which "get" uses for an absent key.
		return cli.Fail(cli.ExitUsage, render.Sentence(e.Remedy)+" "+without, "there is no context %s in %s", e.Name, e.File)
	}
	return err
}

// line describes the sources of the endpoints and credentials. It is empty if no context was used.
func (f sources) line() string {
	if f.context == "" {
		return ""
	}
	parts := []string{"endpoints from " + f.endpoints}
	switch {
	case f.ca == f.who && f.ca != "" && f.ca != f.endpoints:
		parts = append(parts, "CA and credentials from "+f.ca)
	default:
		if f.ca != "" && f.ca != f.endpoints {
			parts = append(parts, "CA from "+f.ca)
		}
		if f.who != "" && f.who != f.endpoints {
			parts = append(parts, "credentials from "+f.who)
		}
	}
	return strings.Join(parts, ", ")
}

// read returns what is in the file, for a command that is about it.
func (f contextFile) read() (*contexts.File, error) {
	path, err := f.path()
	if err != nil {
		return nil, err
	}
	all, err := contexts.Read(path)
	return all, aboutContext(err)
}

// change changes the file.
func (f contextFile) change(change func(*contexts.File) error) error {
	path, err := f.path()
	if err != nil {
		return err
	}
	return aboutContext(contexts.Update(path, change))
}

// complete completes the name of a context.
func (f contextFile) complete(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	names := []string{contexts.Default}
	if all, err := f.read(); err == nil {
		for _, c := range all.All() {
			names = append(names, c.Name+"\t"+strings.Join(c.Endpoints, " "))
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

// completeFirst is complete for the first argument.
func (f contextFile) completeFirst(c *cobra.Command, args []string, start string) ([]string, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return f.complete(c, args, start)
}
