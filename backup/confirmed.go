package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"
)

// confirmed is a Storage that reports an object as missing only if two responses agree (B5). Callers delete files, pass over
// backups and fail jobs because something is missing. A proxy, a cache or a network file system can be wrong about that once.
type confirmed struct{ Storage }

// Get fails with fs.ErrNotExist only if the listing of the object's folder lacks it too.
func (c confirmed) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	r, err := c.Storage.Get(ctx, name)
	if !errors.Is(err, fs.ErrNotExist) {
		return r, err
	}
	dir, file := path.Split(name)
	entries, listErr := c.Storage.List(ctx, strings.TrimSuffix(dir, "/"))
	if listErr != nil {
		return nil, listErr
	}
	if !slices.ContainsFunc(entries, func(e Entry) bool { return e.Name == file && !e.IsDir }) {
		return nil, err
	}
	if r, err = c.Storage.Get(ctx, name); errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("the storage lists %s but does not find it; try again, and check any cache in front of the storage (%v)", name, err)
	}
	return r, err
}

// List returns the union of two listings.
func (c confirmed) List(ctx context.Context, dir string) ([]Entry, error) {
	first, err := c.Storage.List(ctx, dir)
	if err != nil {
		return nil, err
	}
	second, err := c.Storage.List(ctx, dir)
	if err != nil {
		return nil, err
	}
	// If an outage began between two pages of the first listing, both listings lack the newest backups.
	if dir == "" && len(first) > 0 && len(second) == 0 {
		if second, err = c.Storage.List(ctx, dir); err != nil {
			return nil, err
		} else if len(second) == 0 {
			return nil, vanished(c)
		}
	}
	all := append(second, first...) // the sort is stable, so the later size counts
	slices.SortStableFunc(all, func(a, b Entry) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(all, func(a, b Entry) bool { return a.Name == b.Name && a.IsDir == b.IsDir }), nil
}

// ReadListed is ReadManifest for an id that IDs has returned. During an outage all responses may agree that nothing exists. So
// the manifest counts as missing only if it is still missing after the storage has shown that it works, by listing something.
func ReadListed(ctx context.Context, s Storage, id string) (*Manifest, error) {
	if m, err := ReadManifest(ctx, s, id); !errors.Is(err, fs.ErrNotExist) {
		return m, err
	}
	for _, dir := range []string{id, ""} { // the backup's own folder may really be empty
		if entries, err := s.List(ctx, dir); err != nil {
			return nil, err
		} else if len(entries) > 0 {
			return ReadManifest(ctx, s, id)
		}
	}
	return nil, vanished(s)
}

func vanished(s Storage) error {
	return fmt.Errorf("%s had backups a moment ago and now looks empty; try again, and check the mount or any proxy in front of the storage", s.URL())
}

// unconfirmed returns a location that believes the first response, and reads objects with any key. It is for callers that conclude
// nothing from a missing object, since a listing costs about ten times as much as a read.
func unconfirmed(s Storage) Storage {
	e := s.(*encrypted)
	below := e.Storage
	if c, ok := below.(confirmed); ok {
		below = c.Storage
	}
	return &encrypted{Storage: below, ring: e.ring}
}
