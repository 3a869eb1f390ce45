package cli

import (
	"errors"
	"io/fs"
	"os"
)

// File is the output of a command. Its name ends with ".partial" until Finish, so that nobody takes the output of a command that
// was killed for a whole one. Only its owner may read it.
type File struct {
	*os.File
	final string
}

// CreateFile begins a file that must not exist. With resume, it opens what an earlier run has left, if anything.
func CreateFile(name string, resume bool) (*File, error) {
	if err := checkAbsent(name); err != nil {
		return nil, err
	}
	flags := os.O_RDWR | os.O_CREATE
	if !resume {
		flags |= os.O_EXCL
	}
	file, err := os.OpenFile(name+".partial", flags, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return nil, Fail(ExitUsage, "Delete it, unless that command still runs.", "%s.partial exists, from a command that has not finished", name)
	} else if err != nil {
		return nil, Usagef("%w", err)
	}
	return &File{file, name}, nil
}

func checkAbsent(name string) error {
	if _, err := os.Lstat(name); err == nil {
		return Fail(ExitUsage, "Name another file, or delete it.", "%s exists", name)
	}
	return nil
}

// Finish closes the file. If the command has had no failure, the file gets its name. Otherwise Finish deletes it, and returns failure.
func (f *File) Finish(failure error) error {
	if failure != nil {
		_, _ = f.Close(), os.Remove(f.Name()) // the failure says more
		return failure
	}
	if err := errors.Join(f.Sync(), f.Close(), checkAbsent(f.final)); err != nil {
		return err
	}
	return os.Rename(f.Name(), f.final)
}
