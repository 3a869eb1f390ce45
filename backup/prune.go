package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"
)

const ownerName = "cluster.txt"

// Begin makes the folder of a backup, and marks it as the cluster's.
func Begin(ctx context.Context, s Storage, id, cluster string) error {
	switch owner, err := Owner(ctx, s, id); {
	case errors.Is(err, fs.ErrNotExist):
		return s.Put(ctx, id+"/"+ownerName, []byte(cluster+"\n"))
	case err == nil && owner != cluster:
		return fmt.Errorf("%w: another cluster started %s at the same time; give each cluster its own URL", ErrLocation, id)
	default:
		return err
	}
}

// Owner returns the cluster that has begun a backup, or fails with fs.ErrNotExist.
func Owner(ctx context.Context, s Storage, id string) (string, error) {
	if _, err := ParseID(id); err != nil {
		return "", err
	}
	r, err := s.Get(ctx, id+"/"+ownerName)
	if err != nil {
		return "", err
	}
	defer r.Close()
	text, err := io.ReadAll(io.LimitReader(r, 128))
	return strings.TrimSpace(string(text)), err
}

// DeleteManifest ends a backup. FindGarbage then finds the files that only it has needed.
func DeleteManifest(ctx context.Context, s Storage, id string) error {
	return s.Delete(ctx, id+"/"+manifestName)
}

// Garbage is the objects that no manifest needs, in the folders of some backups.
//
// The names of all needed objects would not fit in memory, so it keeps only a count for each folder: how many lists name files in it.
// A folder that no list names is swept at once. A folder whose own list is needed has no garbage. For the others, Each reads the lists
// of all backups side by side in key order, and sweeps a folder once it has read the last list that names it. The files of a shard's
// folder have adjacent keys, so only the names in a few folders are in memory at a time.
type Garbage struct {
	storage  Storage
	searched []string                   // the ids of the backups
	kept     map[string]bool            // the ids of the backups that have a needed object
	indexed  []*Manifest                // those with lists
	uses     map[uint64]folderUse       // by the hash of the folder; a collision can only keep garbage
	needed   map[string]map[string]bool // the names found so far, by folder, until that is swept
}

type folderUse struct {
	unread int32 // lists that name the folder
	whole  bool  // its own list is needed
}

// FindGarbage reads the manifests that may need objects of a cluster's backups from first to last. If a manifest cannot be read, or a
// running backup may need the objects (ErrBusy), nothing is garbage (B3). Backups whose key is missing stay as they are. They need no
// files of the others, because those have other keys (B8).
func FindGarbage(ctx context.Context, s Storage, cluster, first, last string, now time.Time) (*Garbage, error) {
	ids, err := IDs(ctx, s)
	if err != nil {
		return nil, err
	}
	g := &Garbage{storage: s, kept: make(map[string]bool), uses: make(map[uint64]folderUse), needed: make(map[string]map[string]bool)}
	for _, id := range ids {
		if id < first { // a backup names no files of later ones
			continue
		}
		if m, err := ReadListed(ctx, s, id); err == nil {
			if err := g.keep(ctx, m); err != nil {
				return nil, err
			}
		} else if errors.Is(err, ErrKey) {
			continue
		} else if !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		switch owner, err := Owner(ctx, s, id); {
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, ErrKey), errors.Is(err, ErrDamaged): // not known to be the cluster's
		case err != nil:
			return nil, err
		case owner == cluster:
			if !g.kept[id] && (first != last || id == last) { // no other backup builds on the leftovers of one job
				if err := checkAbandoned(ctx, s, id, now); err != nil {
					return nil, err
				}
			}
			if id <= last {
				g.searched = append(g.searched, id)
			}
		}
	}
	return g, nil
}

// keep notes what a manifest and its pages name.
func (g *Garbage) keep(ctx context.Context, m *Manifest) error {
	g.kept[m.ID] = true
	for _, page := range m.Pages {
		g.need(page.Object)
	}
	hasLists := false
	for sh, err := range m.ShardsIn(ctx, g.storage, Span{}) {
		if err != nil {
			return err
		}
		for _, f := range sh.Files {
			g.need(f.objects()...)
		}
		for _, l := range sh.Lists {
			hasLists = true
			g.note(path.Dir(l.Path), func(u *folderUse) { u.whole = true })
			for _, dir := range l.Folders {
				g.note(dir, func(u *folderUse) { u.unread++ })
			}
		}
	}
	if hasLists {
		g.indexed = append(g.indexed, m)
	}
	return nil
}

func (g *Garbage) need(objects ...Object) {
	for _, o := range objects {
		dir := path.Dir(o.Path)
		if g.needed[dir] == nil {
			g.needed[dir] = make(map[string]bool)
		}
		g.needed[dir][path.Base(o.Path)], g.kept[o.Backup()] = true, true
	}
}

func (g *Garbage) note(dir string, change func(*folderUse)) {
	use := g.useOf(dir)
	change(&use)
	g.uses[xxhash.Sum64String(dir)], g.kept[backupOf(dir)] = use, true
}

func (g *Garbage) useOf(dir string) folderUse { return g.uses[xxhash.Sum64String(dir)] }

// mayHaveGarbage reports whether a folder is to be swept at all.
func (g *Garbage) mayHaveGarbage(dir string) bool {
	_, searched := slices.BinarySearch(g.searched, backupOf(dir))
	return searched && !g.useOf(dir).whole
}

// Each passes the names of the garbage to remove, from several goroutines. The file that names the owner of a backup comes after all
// its others. Whatever Each has passed is garbage even if it then fails. It may be called once.
func (g *Garbage) Each(ctx context.Context, remove func(name string) error) error {
	sweeps, sweeping := errgroup.WithContext(ctx)
	sweeps.SetLimit(requestsAtOnce)
	start := func(dir string) error {
		needed := g.needed[dir]
		delete(g.needed, dir)
		sweeps.Go(func() error {
			_, err := g.sweep(sweeping, dir, needed, remove)
			return err
		})
		return context.Cause(sweeping)
	}
	err := each(g.searched, func(id string) error { return g.sweepData(sweeping, id, start, remove) })
	if err == nil {
		err = g.readLists(sweeping, start)
	}
	if err := cmp.Or(sweeps.Wait(), err); err != nil {
		return err
	}
	return each(g.searched, func(id string) error {
		subfolders, err := g.sweep(ctx, id, g.needed[id], remove)
		if pages := id + "/" + pagesDir; err == nil && slices.Contains(subfolders, pages) {
			_, err = g.sweep(ctx, pages, g.needed[pages], remove)
		}
		if err != nil || g.kept[id] {
			return err
		}
		return remove(id + "/" + ownerName)
	})
}

// sweep removes what is not needed directly in a folder, and returns its subfolders.
func (g *Garbage) sweep(ctx context.Context, dir string, needed map[string]bool, remove func(string) error) (subfolders []string, _ error) {
	entries, err := g.storage.List(ctx, dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if e.IsDir {
			subfolders = append(subfolders, dir+"/"+e.Name)
		} else if !needed[e.Name] && disposable(e.Name) {
			if err := remove(dir + "/" + e.Name); err != nil {
				return nil, err
			}
		}
	}
	return subfolders, nil
}

// sweepData sweeps those folders of a backup's rows that no list names. start sweeps one in the background.
func (g *Garbage) sweepData(ctx context.Context, id string, start, remove func(string) error) error {
	spare := func(string) error { return nil }
	data := id + "/" + dataDir
	if g.useOf(data).unread > 0 {
		remove = spare
	}
	letters, err := g.sweep(ctx, data, g.needed[data], remove)
	if err != nil {
		return err
	}
	return each(letters, func(letter string) error {
		if len(path.Base(letter)) > 1 { // not from newShardFolder
			return nil
		}
		folders, err := g.sweep(ctx, letter, nil, spare)
		if err != nil {
			return err
		}
		return each(folders, func(dir string) error {
			if g.useOf(dir) != (folderUse{}) {
				return nil
			}
			return start(dir)
		})
	})
}

// readLists reads the lists that name folders with possible garbage. It calls start for each such folder after its last list.
func (g *Garbage) readLists(ctx context.Context, start func(dir string) error) error {
	read := func(l sharedList) ([]File, error) { return l.read(ctx, WithKey(g.storage, l.keyID)) }
	return readInBatches(ctx, requestsAtOnce, g.listsInKeyOrder(ctx), read, func(l sharedList, files []File) error {
		for _, f := range files {
			g.need(slices.DeleteFunc(f.objects(), func(o Object) bool { return !g.mayHaveGarbage(path.Dir(o.Path)) })...)
		}
		return each(l.Folders, func(dir string) error {
			g.note(dir, func(u *folderUse) { u.unread -= l.backups })
			if g.useOf(dir).unread > 0 || !g.mayHaveGarbage(dir) {
				return nil
			}
			return start(dir)
		})
	})
}

// sharedList is a list, and the number of backups that have it.
type sharedList struct {
	FileList
	keyID   string
	backups int32
}

// listsInKeyOrder merges the lists that readLists needs of all backups. It holds one page of each backup in memory.
func (g *Garbage) listsInKeyOrder(ctx context.Context) iter.Seq2[sharedList, error] {
	type cursor struct {
		sharedList // its path is empty at the end
		next       func() (Shard, error, bool)
	}
	advance := func(c *cursor) error {
		for {
			sh, err, ok := c.next()
			if err != nil || !ok {
				c.FileList = FileList{}
				return err
			}
			if len(sh.Lists) > 0 && slices.ContainsFunc(sh.Lists[0].Folders, g.mayHaveGarbage) {
				c.FileList = sh.Lists[0]
				return nil
			}
		}
	}
	return func(yield func(sharedList, error) bool) {
		var cursors []*cursor
		for _, m := range g.indexed {
			next, stop := iter.Pull2(m.ShardsIn(ctx, g.storage, Span{}))
			defer stop()
			cursors = append(cursors, &cursor{sharedList{keyID: m.KeyID}, next})
		}
		err := each(cursors, advance)
		for err == nil {
			cursors = slices.DeleteFunc(cursors, func(c *cursor) bool { return c.Path == "" })
			if len(cursors) == 0 {
				return
			}
			first := slices.MinFunc(cursors, func(a, b *cursor) int { return bytes.Compare(a.Start, b.Start) }).sharedList
			err = each(cursors, func(c *cursor) error {
				if c.Path != first.Path {
					return nil
				}
				first.backups++
				return advance(c)
			})
			if err == nil && !yield(first, nil) {
				return
			}
		}
		yield(sharedList{}, err)
	}
}

// disposable spares what people have put beside a backup.
func disposable(name string) bool {
	return slices.Contains([]string{".rows", ".sums", ".diff", ".list", ".page", ".tmp"}, path.Ext(name)) || name == progressName
}
