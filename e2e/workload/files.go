package workload

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/shardd/shardd/client"
)

// The metadata of a file system. A directory entry holds the key of its inode, and the inode that of its only entry. A counter has the
// number of files, and is only added to, so creations share their commits.
const (
	filesPrefix = "files/"
	fileCounter = filesPrefix + "count"
	inodePrefix = filesPrefix + "inode/"
	directories = 3
	fileNames   = 6 // of a directory
)

func fileWorkload() clientSet {
	return clientSet{
		name:     "files",
		interval: 730 * time.Millisecond,
		clients:  []func(*txnClient){changeFile, changeFile, changeFile, changeFile, listFiles},
		work:     []string{"files: create or unlink", "files: rename", "files: list"},
	}
}

func fileKey(dir, name int) []byte { return fmt.Appendf(nil, "%sdir%d/%d", filesPrefix, dir, name) }

func fileBoundaries() [][]byte {
	return [][]byte{fileKey(0, 0), fileKey(0, 3), fileKey(1, 0), fileKey(1, 3), fileKey(2, 0), fileKey(2, 3), []byte(inodePrefix)}
}

// inodeOf returns the key of the inode of an entry, or nil if the entry is absent.
func inodeOf(tx *client.Txn, entry []byte) ([]byte, error) {
	found, err := tx.MultiGet([][]byte{entry})
	if err != nil || !found[0].Exists() {
		return nil, err
	}
	inode := found[0].Bytes
	if found, err = tx.MultiGet([][]byte{inode}); err == nil && !bytes.Equal(found[0].Bytes, entry) {
		err = fmt.Errorf("%s names %s, which belongs to %q", entry, inode, found[0].Bytes)
	}
	return inode, err
}

func changeFile(c *txnClient) {
	anyEntry := func() []byte { return fileKey(c.rnd.IntN(directories), c.rnd.IntN(fileNames)) }
	from, to := anyEntry(), anyEntry()
	created := fmt.Appendf(nil, "%s%d-%d", inodePrefix, c.id, c.load.now())
	link := func(tx *client.Txn, entry, inode []byte) error {
		return errors.Join(tx.Put(entry, inode), tx.Put(inode, entry))
	}
	if c.turn%3 != 0 {
		c.updateOrBegin("files: create or unlink", func(tx *client.Txn) error {
			inode, err := inodeOf(tx, from)
			if inode == nil {
				return errors.Join(err, link(tx, from, created), tx.Add([]byte(fileCounter), 1))
			}
			return errors.Join(err, tx.Delete(from), tx.Delete(inode), tx.Add([]byte(fileCounter), -1))
		})
		return
	}
	c.updateOrBegin("files: rename", func(tx *client.Txn) error {
		inode, err := inodeOf(tx, from)
		if err != nil || inode == nil || bytes.Equal(from, to) {
			return err
		}
		replaced, err := inodeOf(tx, to)
		if replaced != nil {
			err = errors.Join(err, tx.Delete(replaced), tx.Add([]byte(fileCounter), -1))
		}
		return errors.Join(err, tx.Delete(from), link(tx, to, inode))
	})
}

// listFiles pauses between the directories, so that it reads rows that have been replaced.
func listFiles(c *txnClient) {
	c.readOnce("files: list", filesPrefix, func(tx *client.Txn) error { return auditFiles(c.db, tx, c.upTo(300*time.Millisecond)) })
}

func auditFiles(db *client.DB, tx *client.Txn, pause time.Duration) error {
	entries, inodes := 0, 0
	for dir := range directories {
		for row, err := range tx.Scan(db.Prefix(fmt.Appendf(nil, "%sdir%d/", filesPrefix, dir))) {
			if err != nil {
				return err
			}
			inode, err := inodeOf(tx, row.Key)
			if err != nil {
				return err
			}
			if !bytes.Equal(inode, row.Value) {
				return fmt.Errorf("%s names %s in a scan, and %q in a get", row.Key, row.Value, inode)
			}
			entries++
		}
		time.Sleep(pause)
	}
	for _, err := range tx.Scan(db.Prefix([]byte(inodePrefix)), client.Reverse(), client.KeysOnly()) {
		if err != nil {
			return err
		}
		inodes++
	}
	counter, err := tx.MultiGet([][]byte{[]byte(fileCounter)})
	if err != nil {
		return err
	}
	if counted, _ := strconv.Atoi(string(counter[0].Bytes)); entries != inodes || entries != counted {
		return fmt.Errorf("the file system has %d entries and %d inodes, and counts %d", entries, inodes, counted)
	}
	return nil
}
