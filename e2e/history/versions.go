package history

import (
	"errors"
	"fmt"
)

// ErrVersion is the anomaly that CheckVersions finds.
var ErrVersion = errors.New("wrong version")

// CheckVersions returns the first anomaly in the versions of a history that has passed CheckLists, or nil:
//
//   - All appends of a transaction have one version, whoever reports it.
//   - A transaction with a ReadVersion sees exactly the appends up to it, and its own get a higher one. So two transactions at one
//     version see the same lists.
//   - The order of versions is a serial order. Otherwise a reader at some version would see a state that has never existed.
func CheckVersions(txns []Txn, final Lists) error {
	c := versionChecker{newListChecker(txns, final), make([]uint64, len(txns))}
	for i := range txns {
		c.versions[i] = txns[i].Version
	}
	for _, check := range []func(int) error{c.learnVersions, c.checkReadVersion, c.checkOrder} {
		for i := range txns {
			if !c.happened(&txns[i]) {
				continue
			}
			if err := check(i); err != nil {
				return fmt.Errorf("%w: %w\nin: %s", ErrVersion, err, &txns[i])
			}
		}
	}
	return nil
}

type versionChecker struct {
	*listChecker
	versions []uint64 // of the appends of each transaction, or 0
}

// learnVersions notes the version of each row that a transaction has read as that of the row's writer.
func (c *versionChecker) learnVersions(i int) error {
	for key, version := range c.txns[i].RowVersions {
		n := len(c.txns[i].Reads[key])
		if n == 0 {
			continue
		}
		w := c.writerAt(key, n-1)
		if c.versions[w] != 0 && c.versions[w] != version {
			return fmt.Errorf("%q is read with version %d, but %s", key, version, c.describe(w))
		}
		c.versions[w] = version
	}
	return nil
}

func (c *versionChecker) checkReadVersion(i int) error {
	at := c.txns[i].ReadVersion
	if at == 0 {
		return nil
	}
	if own := c.versions[i]; own != 0 && own <= at {
		return fmt.Errorf("its appends have version %d", own)
	}
	return c.checkPlace(i, at, at+1)
}

// checkOrder tolerates a later transaction with the same version, because no reader can see one of the two without the other.
func (c *versionChecker) checkOrder(i int) error {
	own := c.versions[i]
	if own == 0 {
		return nil
	}
	if err := c.checkPlace(i, own-1, own); err != nil {
		return fmt.Errorf("its appends have version %d: %w", own, err)
	}
	return nil
}

// checkPlace checks that the appends that a transaction has seen have versions up to seen, and the others in its lists from unseen on.
func (c *versionChecker) checkPlace(i int, seen, unseen uint64) error {
	for key, list := range c.txns[i].Reads {
		for at := range c.final[key] {
			switch w := c.writerAt(key, at); {
			case c.versions[w] == 0:
			case at < len(list) && c.versions[w] > seen:
				return fmt.Errorf("it sees too much of %q: %s", key, c.describe(w))
			case at >= len(list) && c.versions[w] < unseen:
				return fmt.Errorf("it sees too little of %q: %s", key, c.describe(w))
			}
		}
	}
	return nil
}

func (c *versionChecker) describe(i int) string {
	return fmt.Sprintf("version %d belongs to %s", c.versions[i], &c.txns[i])
}
