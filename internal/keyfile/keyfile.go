// Package keyfile reads the files with the master keys that encrypt backups and stores. A file has one key on each line, as 64 hex
// digits or in base64, and a # begins a comment. The first key encrypts, and all keys decrypt.
//
// A master key never leaves this package: callers get its id, and keys that are derived from it. No error quotes the file.
package keyfile

import (
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/shardd/shardd/internal/userfile"
)

const (
	// KeyBytes is the length of a master key, and of a derived key.
	KeyBytes = 32
	// IDBytes is the length of an id before it is written in hex.
	IDBytes = 8
	// None is the line that stands for no encryption in the key file of a store, and the id of that key.
	None = "none"
)

// Key is a master key, or None. Printing it shows only its id.
type Key struct {
	ID     string // in hex
	derive func(salt []byte, info string) ([]byte, error)
}

func newKey(secret []byte) (Key, error) {
	id, err := hkdf.Key(sha256.New, secret, nil, "shardd backup key id", IDBytes)
	derive := func(salt []byte, info string) ([]byte, error) {
		return hkdf.Key(sha256.New, secret, salt, info, KeyBytes)
	}
	return Key{hex.EncodeToString(id), derive}, err
}

// Derive returns the key for a salt and a purpose, by HKDF-SHA256 (RFC 5869). It must not be called for None.
func (k Key) Derive(salt []byte, info string) ([]byte, error) { return k.derive(salt, info) }

// Ring is the keys of a file, in its order. It is empty if there is no key file.
type Ring []Key

// IDs returns the ids of the keys.
func (r Ring) IDs() (ids []string) {
	for _, k := range r {
		ids = append(ids, k.ID)
	}
	return ids
}

// Find returns the key with an id.
func (r Ring) Find(id string) (Key, bool) {
	if i := slices.IndexFunc(r, func(k Key) bool { return k.ID == id }); i >= 0 {
		return r[i], true
	}
	return Key{}, false
}

// Current returns the id of the key that encrypts, or None.
func (r Ring) Current() string {
	if len(r) == 0 {
		return None
	}
	return r[0].ID
}

// Read returns the keys of a file. An empty name has no keys.
func Read(file string) (Ring, error) { return read(file, false) }

// ReadForStore is Read for a file that may also have the line None. As the first line, it turns encryption off. The name None
// stands for a file with only that line.
func ReadForStore(file string) (Ring, error) {
	if file == None {
		return Ring{{ID: None}}, nil
	}
	return read(file, true)
}

// CheckName fails if a key was given in place of the name of a file. It would appear wherever the settings are printed.
func CheckName(file string) error {
	words := strings.FieldsFunc(file, func(r rune) bool { return r == ',' || isPadding(r) })
	if slices.ContainsFunc(words, func(word string) bool { return decodeKey(word) != nil }) {
		return errors.New("the value is a key, but must be the name of a file: put the key in a file that only the node can read")
	}
	return nil
}

// IsInside reports whether the path of a key file is below that of a directory. It does not follow symbolic links.
func IsInside(file, dir string) bool {
	if file == "" || file == None {
		return false
	}
	file, fileErr := filepath.Abs(file)
	dir, dirErr := filepath.Abs(dir)
	below, err := filepath.Rel(dir, file)
	return errors.Join(fileErr, dirErr, err) == nil && filepath.IsLocal(below)
}

func read(file string, allowNone bool) (Ring, error) {
	if file == "" {
		return nil, nil
	}
	if err := CheckName(file); err != nil { // the next error would print it
		return nil, err
	}
	text, err := userfile.ReadText(file)
	if err != nil {
		return nil, err
	}
	ring, err := parse(string(text), allowNone)
	if err != nil {
		return nil, fmt.Errorf("%s: %v. Each line must have one key of 32 bytes, as `openssl rand -hex 32` prints it", file, err)
	}
	return ring, nil
}

// Parse is Read for the content of a file.
func Parse(text string) (Ring, error) { return parse(text, false) }

func parse(text string, allowNone bool) (ring Ring, _ error) {
	for i, line := range strings.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text), "\n") {
		line, _, _ = strings.Cut(line, "#")
		if line = strings.TrimFunc(line, isPadding); line == "" {
			continue
		}
		if allowNone && strings.EqualFold(line, None) {
			ring = append(ring, Key{ID: None})
			continue
		}
		secret := decodeKey(line)
		if secret == nil {
			return nil, fmt.Errorf("line %d %s", i+1, whyNoKey(line))
		}
		key, err := newKey(secret)
		if err != nil {
			return nil, err
		}
		ring = append(ring, key)
	}
	if len(ring) == 0 {
		return nil, errors.New("the file has no key")
	}
	return ring, nil
}

// isPadding reports whether editors and shells put a character around a key: white space, invisible characters such as the byte
// order mark of an appended file, quotes, and the end-of-file mark of DOS.
func isPadding(r rune) bool {
	return unicode.IsSpace(r) || unicode.Is(unicode.Cf, r) || r == '"' || r == '\'' || r == '\x1a'
}

// decodeKey returns nil unless the text is a key.
func decodeKey(text string) []byte {
	secret, err := hex.DecodeString(text)
	if err != nil {
		secret, err = base64.StdEncoding.DecodeString(text)
	}
	if err != nil || len(secret) != KeyBytes {
		return nil
	}
	return secret
}

func whyNoKey(line string) string {
	decoded, err := base64.StdEncoding.DecodeString(line)
	switch {
	case !utf8.ValidString(line) || strings.ContainsFunc(line, func(r rune) bool { return unicode.IsControl(r) && r != '\t' }):
		return "is not text"
	case strings.Trim(line, "0123456789abcdefABCDEF") == "":
		return fmt.Sprintf("has %d hex digits instead of %d", len(line), 2*KeyBytes)
	case strings.ContainsFunc(line, unicode.IsSpace):
		return "has more than one word, and no # before them"
	case err == nil && len(line) != 2*KeyBytes: // that length is more likely hex with a typo
		return fmt.Sprintf("has %d bytes in base64 instead of %d", len(decoded), KeyBytes)
	}
	return "has a character that is not a hex digit"
}
