package backup

import (
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/shardd/shardd/internal/userfile"
)

// A key file has one master key on each line, as 64 hex digits or in base64. A # begins a comment. No error quotes the file.

const (
	keyBytes   = 32
	keyIDBytes = 8
)

// masterKey is a key of the key file. Only its id may leave this package.
type masterKey struct {
	id     string // in hex
	secret *[keyBytes]byte
}

func newMasterKey(secret []byte) (masterKey, error) {
	id, err := hkdf.Key(sha256.New, secret, nil, "shardd backup key id", keyIDBytes)
	return masterKey{hex.EncodeToString(id), (*[keyBytes]byte)(secret)}, err
}

// keyring is the keys of a key file, in its order. It is empty if there is no key file.
type keyring []masterKey

func (r keyring) ids() (ids []string) {
	for _, k := range r {
		ids = append(ids, k.id)
	}
	return ids
}

// find returns the key with an id, which the named object needs, or an ErrKey.
func (r keyring) find(id, name string) (masterKey, error) {
	if i := slices.IndexFunc(r, func(k masterKey) bool { return k.id == id }); i >= 0 {
		return r[i], nil
	}
	if len(r) == 0 {
		return masterKey{}, keyError(fmt.Sprintf("%s needs the encryption key %s, but backup-key-file is not set: "+
			"set it to a file that has this key", name, id))
	}
	return masterKey{}, keyError(fmt.Sprintf("%s needs the encryption key %s, but backup-key-file has only %s: "+
		"add the key to that file, on a line of its own", name, id, strings.Join(r.ids(), ", ")))
}

type keyError string

func (e keyError) Error() string { return string(e) }
func (keyError) Unwrap() error   { return ErrKey }

// keyFileError is an ErrAuthentication, because somebody may just be editing the file.
type keyFileError string

func (e keyFileError) Error() string { return "backup-key-file: " + string(e) }
func (keyFileError) Unwrap() error   { return ErrAuthentication }

// KeyIDs returns the ids of the keys in a key file. The first key encrypts new backups. An empty name has no keys.
func KeyIDs(file string) ([]string, error) {
	ring, err := readKeyFile(file)
	return ring.ids(), err
}

func readKeyFile(file string) (keyring, error) {
	if file == "" {
		return nil, nil
	}
	words := strings.FieldsFunc(file, func(r rune) bool { return r == ',' || isPadding(r) })
	if slices.ContainsFunc(words, func(word string) bool { return decodeKey(word) != nil }) { // the next error would print it
		return nil, keyFileError("the value is a key, but must be the name of a file: put the key in a file that only the node can read")
	}
	text, err := userfile.ReadText(file)
	if err != nil {
		return nil, keyFileError(err.Error())
	}
	ring, err := parseKeys(string(text))
	if err != nil {
		return nil, keyFileError(fmt.Sprintf("%s: %v. Each line must have one key of 32 bytes, as `openssl rand -hex 32` prints it", file, err))
	}
	return ring, nil
}

func parseKeys(text string) (ring keyring, _ error) {
	for i, line := range strings.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text), "\n") {
		line, _, _ = strings.Cut(line, "#")
		if line = strings.TrimFunc(line, isPadding); line == "" {
			continue
		}
		secret := decodeKey(line)
		if secret == nil {
			return nil, fmt.Errorf("line %d %s", i+1, whyNoKey(line))
		}
		key, err := newMasterKey(secret)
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
	if err != nil || len(secret) != keyBytes {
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
		return fmt.Sprintf("has %d hex digits instead of %d", len(line), 2*keyBytes)
	case strings.ContainsFunc(line, unicode.IsSpace):
		return "has more than one word, and no # before them"
	case err == nil && len(line) != 2*keyBytes: // that length is more likely hex with a typo
		return fmt.Sprintf("has %d bytes in base64 instead of %d", len(decoded), keyBytes)
	}
	return "has a character that is not a hex digit"
}

// IsAboutKeys reports whether the key file cannot be read, or lacks a key.
func IsAboutKeys(err error) bool {
	_, unreadable := errors.AsType[keyFileError](err)
	return unreadable || errors.Is(err, ErrKey)
}
