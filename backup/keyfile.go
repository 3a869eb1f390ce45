package backup

import (
	"errors"
	"fmt"
	"strings"

	"github.com/shardd/shardd/internal/keyfile"
)

// findKey returns the key with an id, which the named object needs, or an ErrKey.
func findKey(r keyfile.Ring, id, name string) (keyfile.Key, error) {
	if key, ok := r.Find(id); ok {
		return key, nil
	}
	if len(r) == 0 {
		return keyfile.Key{}, keyError(fmt.Sprintf("%s needs the encryption key %s, but backup-key-file is not set: "+
			"set it to a file that has this key", name, id))
	}
	return keyfile.Key{}, keyError(fmt.Sprintf("%s needs the encryption key %s, but backup-key-file has only %s: "+
		"add the key to that file, on a line of its own", name, id, strings.Join(r.IDs(), ", ")))
}

type keyError string

func (e keyError) Error() string { return string(e) }
func (keyError) Unwrap() error   { return ErrKey }

// keyFileError is an ErrAuthentication, because somebody may just be editing the file.
type keyFileError string

func (e keyFileError) Error() string { return "backup-key-file: " + string(e) }
func (keyFileError) Unwrap() error   { return ErrAuthentication }

// Encrypts reports whether the settings name a key file.
func (a Access) Encrypts() bool { return a.KeyFile != "" && a.KeyFile != keyfile.None }

// CheckClearText refuses the settings of a node that encrypts its store, but would write the same rows to backups in clear text without
// having been told so.
func CheckClearText(a Access, storeKeyFile string) error {
	hasDestination := a.Dir != "" || a.S3Endpoint != ""
	if !hasDestination || a.KeyFile != "" {
		return nil
	}
	storeKeys, _ := keyfile.ReadForStore(storeKeyFile) // the engine reports a bad file
	if storeKeys.Current() == keyfile.None {
		return nil
	}
	return errors.New("store-key-file encrypts the data directory, but backups would have its rows in clear text: set backup-key-file " +
		"to a key file that all nodes have, or allow clear backups with `backup-key-file: none`")
}

// KeyIDs returns the ids of the keys in a key file. The first key encrypts new backups. An empty name and keyfile.None have no keys.
func KeyIDs(file string) ([]string, error) {
	ring, err := readKeyFile(file)
	return ring.IDs(), err
}

func readKeyFile(file string) (keyfile.Ring, error) {
	if file == keyfile.None {
		return nil, nil
	}
	ring, err := keyfile.Read(file)
	if err != nil {
		return nil, keyFileError(err.Error())
	}
	return ring, nil
}

// IsAboutKeys reports whether the key file cannot be read, or lacks a key.
func IsAboutKeys(err error) bool {
	_, unreadable := errors.AsType[keyFileError](err)
	return unreadable || errors.Is(err, ErrKey)
}
