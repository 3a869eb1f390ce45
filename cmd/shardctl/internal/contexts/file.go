package contexts

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"go.yaml.in/yaml/v3"
	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/yamlfile"
)

// Variable names another file than the usual one.
const Variable = "SHARDCTL_CONFIG"

// Default stands for no context. No context can have this name.
const Default = "default"

// maxFile is more than thousands of contexts have.
const maxFile = 4 << 20

// Error says what is wrong with the file, and what to do about it.
type Error struct {
	File   string
	Cause  string
	Remedy string // a clause without a capital or a full stop
}

// Error returns all three.
func (e *Error) Error() string { return e.File + ": " + e.Cause + "; " + e.Remedy }

// Path returns where the file is: where named says, else below the user's configuration directory.
func Path(named string) (string, error) {
	if named != "" {
		return filepath.Abs(named)
	}
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", fmt.Errorf("cannot find a directory for the contexts file: %w: name a file with %s", err, Variable)
	}
	return filepath.Join(dir, "shardctl", "config.yaml"), nil
}

// File is the file in memory.
type File struct {
	path     string
	doc      *yaml.Node // the whole document, so that what is not known here is written back
	current  string
	contexts []*Context // in the order of the file
}

// Read reads the file. One that does not exist has no contexts.
func Read(path string) (*File, error) {
	f := &File{path: path, doc: &yaml.Node{Kind: yaml.DocumentNode, Content: []*yaml.Node{{Kind: yaml.MappingNode}}}}
	file, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return f, nil
	}
	if err != nil {
		return nil, f.unreadable(err)
	}
	defer file.Close()
	st, err := file.Stat()
	if err != nil {
		return nil, f.unreadable(err)
	}
	if err := f.checkOwner(st); err != nil {
		return nil, err
	}
	b, err := io.ReadAll(io.LimitReader(file, maxFile+1))
	if err != nil {
		return nil, f.unreadable(err)
	}
	if len(b) > maxFile {
		return nil, f.wrong(fmt.Sprintf("has more than %d bytes, which is too large for a contexts file",
			maxFile), "name another file with "+Variable)
	}
	return f, f.parse(b)
}

// Path returns where the file is.
func (f *File) Path() string { return f.path }

// Current returns the name of the context that is taken where none is named, "" if there is none.
func (f *File) Current() string { return f.current }

// All returns the contexts in the order of their names.
func (f *File) All() []*Context {
	return slices.SortedFunc(slices.Values(f.contexts), func(a, b *Context) int { return strings.Compare(a.Name, b.Name) })
}

// Get returns a context by its name.
func (f *File) Get(name string) (*Context, error) {
	for _, c := range f.contexts {
		if c.Name == name {
			return c, nil
		}
	}
	var names []string
	for _, c := range f.All() {
		names = append(names, c.Name)
	}
	if len(names) == 0 {
		return nil, &MissingError{File: f.path, Name: name, Remedy: "there are none; create one with `shardctl context add`"}
	}
	return nil, &MissingError{File: f.path, Name: name, Remedy: "there are " + strings.Join(names, ", ")}
}

// MissingError says that there is no context of a name.
type MissingError struct {
	File, Name string
	Remedy     string // a clause
}

// Error names the context, the file and those that there are.
func (e *MissingError) Error() string {
	return fmt.Sprintf("there is no context %s in %s; %s", e.Name, e.File, e.Remedy)
}

func (f *File) wrong(cause, remedy string) error {
	return &Error{File: f.path, Cause: cause, Remedy: remedy}
}

func (f *File) unreadable(err error) error {
	if p, ok := errors.AsType[*fs.PathError](err); ok {
		err = p.Err // without the path
	}
	return f.wrong("cannot be read: "+err.Error(),
		"make it readable by the user that runs shardctl, or name another file with "+Variable)
}

// checkOwner refuses a file that others may write: they could send this user's credentials and data to a cluster of theirs.
func (f *File) checkOwner(st fs.FileInfo) error {
	if !st.Mode().IsRegular() {
		return nil // /dev/null and pipes hold what the caller wants
	}
	if m := st.Mode().Perm(); m&0o022 != 0 {
		return f.wrong(fmt.Sprintf("is writable by other users (mode %#o), who could redirect your commands", m),
			"check its contents, and then run `chmod go-w "+f.path+"`")
	}
	// Root works with the files of those who call it by sudo.
	if s, ok := st.Sys().(*syscall.Stat_t); ok && os.Geteuid() != 0 && s.Uid != 0 && int(s.Uid) != os.Geteuid() {
		return f.wrong("belongs to another user, who could redirect your commands", "name a file of your own with "+Variable)
	}
	return nil
}

const repairHint = "fix the file, or move it away and create the contexts again with `shardctl context add`"

// parse reads the document as editors leave it.
func (f *File) parse(b []byte) error {
	text, err := yamlfile.CheckedText(b)
	if err != nil {
		return f.wrong(err.Error(), repairHint)
	}
	doc, err := yamlfile.Parse(text)
	switch {
	case err != nil:
		cause := "cannot be read: " + strings.TrimPrefix(err.Error(), "yaml: ")
		if bytes.Contains(b, []byte("\n\t")) {
			cause += " (some lines are indented with tabs, each of which counts as two spaces)"
		}
		return f.wrong(cause, repairHint)
	case doc == nil:
		return nil // an empty file has no contexts
	case doc.Content[0].Kind != yaml.MappingNode:
		return f.wrong("contains no contexts: want a line `contexts:` with their names below it", repairHint)
	}
	f.doc = doc
	return f.each(doc.Content[0], func(key, value *yaml.Node) error {
		switch key.Value {
		case "current-context":
			return f.text(key, value, &f.current)
		case "contexts":
			if yamlfile.IsNull(value) {
				return nil
			}
			if value.Kind != yaml.MappingNode {
				return f.at(key, "want the names of contexts below it, each with its values")
			}
			return f.each(value, f.parseContext)
		}
		return nil
	})
}

// each calls do with each key of a mapping and its value, and refuses what is there twice. Aliases of YAML are not resolved: a
// change of one context would change others.
func (f *File) each(m *yaml.Node, do func(key, value *yaml.Node) error) error {
	for field := range yamlfile.Fields(m) {
		if field.Repeats > 0 {
			return f.at(field.Key, "appears twice")
		}
		if err := do(field.Key, field.Value); err != nil {
			return err
		}
	}
	return nil
}

func (f *File) at(key *yaml.Node, cause string) error {
	name := key.Value
	if pki.IsSecret(name) {
		name = "a name"
	}
	return f.wrong(fmt.Sprintf("line %d: %s: %s", key.Line, name, cause), repairHint)
}

func (f *File) text(key, value *yaml.Node, to *string) error {
	switch {
	case yamlfile.IsNull(value):
		return nil
	case value.Kind == yaml.AliasNode:
		return f.at(key, yamlfile.ErrAlias.Error())
	case value.Kind != yaml.ScalarNode:
		return f.at(key, "want a single string")
	case pki.IsSecret(value.Value):
		return f.at(key, "contains a token or a private key: store secrets in separate files, and put only the file names here")
	}
	*to = value.Value
	return nil
}

// Update changes the file: it is read, changed and written whole or not at all. Two who do it at the same time wait for
// each other, so that both changes are kept.
func Update(path string, change func(*File) error) error {
	if st, err := os.Stat(path); err == nil && !st.Mode().IsRegular() {
		return &Error{File: path, Cause: "is not a regular file, so contexts cannot be written to it",
			Remedy: "name another one with " + Variable}
	}
	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create the directory for contexts: %w", err)
	}
	lock, err := os.Open(dir)
	if err != nil {
		return fmt.Errorf("lock the contexts: %w", err)
	}
	defer lock.Close() // which unlocks
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX); err != nil && !errors.Is(err, errors.ErrUnsupported) &&
		!errors.Is(err, unix.EBADF) && !errors.Is(err, unix.ENOLCK) { // network file systems that cannot lock a folder
		return fmt.Errorf("lock %s: %w", dir, err)
	}
	f, err := Read(path)
	if err != nil {
		return err
	}
	if err := change(f); err != nil {
		return err
	}
	text, err := yamlfile.Encode(f.doc)
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return pki.Save(path, text, true, true)
}
